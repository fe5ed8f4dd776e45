// Draws a description. Every text in it passes through `printable`, and every list has a limit.

import { type ComponentChildren, createContext, Fragment } from "preact";
import { useContext, useState } from "preact/hooks";
import { count, printable } from "../format";
import { Age } from "../widgets/Age";
import { Badge } from "../widgets/Badge";
import { ObjectLink } from "../widgets/ObjectLink";
import { Plain } from "../widgets/Plain";
import { Section } from "../widgets/Section";
import { type Block, type Fact, fieldCount, isEmpty, isFolded, type Value } from "./model";

const STEP = 100;
const MAX_TEXT = 600;
const BLOCKS_STEP = 20;

/** The namespace of references that name none. */
export const OwnNamespace = createContext<string | undefined>(undefined);

/** The first items, and a button for more. */
export function useFirst<T>(items: T[], step = STEP): [T[], ComponentChildren] {
  const [limit, setLimit] = useState(step);
  const more = items.length > limit && (
    <button class="quiet" onClick={() => setLimit(limit + 5 * step)}>
      Show more ({(items.length - limit).toLocaleString("en")} left)
    </button>
  );
  return [items.slice(0, limit), more];
}

function Text({ text }: { text: string }) {
  const [whole, setWhole] = useState(false);
  if (whole || text.length <= MAX_TEXT) return <>{printable(text)}</>;
  return (
    <>
      {printable(text.slice(0, MAX_TEXT / 2))}…{" "}
      <button class="quiet" onClick={() => setWhole(true)}>
        Show all
      </button>
    </>
  );
}

function Lines({ values }: { values: Value[] }) {
  const [shown, more] = useFirst(values.filter((value) => !isEmpty(value)));
  return (
    <div class="lines">
      {shown.map((value, index) => (
        <div key={index}>
          <Folded isListItem value={value} />
        </div>
      ))}
      {more}
    </div>
  );
}

export function Shown({ value }: { value: Value }) {
  const namespace = useContext(OwnNamespace);
  if (value === undefined || value === null || isEmpty(value)) return <span class="muted">–</span>;
  if (typeof value !== "object") return <Text text={String(value)} />;
  if (Array.isArray(value)) return <Lines values={value} />;
  if ("facts" in value) return <Facts facts={value.facts} />;
  if ("link" in value)
    return <ObjectLink to={{ ...value.link, namespace: value.link.namespace || namespace }} text={value.text} />;
  if ("badge" in value) return <Badge text={printable(String(value.badge))} tone={value.tone} />;
  if ("time" in value) {
    const isPast = Date.parse(value.time) <= Date.now();
    return isPast ? (
      <span class="nowrap">
        <Age since={value.time} /> ago
      </span>
    ) : (
      <Text text={value.time} />
    );
  }
  if ("code" in value)
    return (
      <code>
        <Text text={String(value.code)} />
      </code>
    );
  return (
    <>
      {value.words.map((word, index) => (
        <Fragment key={index}>
          {index > 0 && " "}
          <Shown value={word} />
        </Fragment>
      ))}
    </>
  );
}

/** A large tree is drawn only when it is asked for. */
function Folded({ value, isListItem }: { value: Value; isListItem?: boolean }) {
  const [isOpen, setOpen] = useState(false);
  if (isOpen || !isFolded(value, isListItem)) return <Shown value={value} />;
  return (
    <button class="quiet" onClick={() => setOpen(true)}>
      Show {count(fieldCount(value), "field")}
    </button>
  );
}

export function Facts({ facts }: { facts: Fact[] }) {
  const [shown, more] = useFirst(facts);
  return (
    <>
      <dl class="described">
        {shown.map(([label, value], index) => (
          <Fragment key={index}>
            <dt>{printable(label)}</dt>
            <dd>
              <Folded value={value} />
            </dd>
          </Fragment>
        ))}
      </dl>
      {more}
    </>
  );
}

export function Described({ block: { title, note, facts, columns = [], rows = [], empty } }: { block: Block }) {
  const [shown, more] = useFirst(rows);
  const used = [...columns.keys()].filter((index) => rows.some((row) => !isEmpty(row[index])));
  return (
    <Section title={printable(title)} note={note && <Shown value={note} />}>
      {facts && <Facts facts={facts} />}
      {rows.length === 0 && empty && <p class="empty">{empty}</p>}
      {rows.length > 0 && (
        <Plain stacks columns={used.map((index) => columns[index] ?? "")}>
          {shown.map((row, at) => (
            <tr key={at}>
              {used.map((index) => (
                <td key={index} data-label={columns[index]}>
                  <div>
                    <Folded value={row[index]} />
                  </div>
                </td>
              ))}
            </tr>
          ))}
        </Plain>
      )}
      {more}
    </Section>
  );
}

/** Blocks of facts stand side by side where there is room; tables take the whole width. */
export function Blocks({ blocks }: { blocks: Block[] }) {
  const [shown, more] = useFirst(blocks, BLOCKS_STEP);
  if (blocks.length === 0) return null;
  return (
    <div class="blocks">
      {shown.map((block, index) => (
        <Described key={index} block={block} />
      ))}
      {more}
    </div>
  );
}
