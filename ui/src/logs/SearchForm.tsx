// The fields of a log search.

import { Namespaces } from "../widgets/Namespaces";
import { CUSTOM, RANGES, type Search } from "./search";

/** The last time that the API accepts. */
const LATEST = "9998-12-31T23:59";

interface Props {
  search: Search;
  onChange: (search: Search) => void;
  onSubmit: (search: Search) => void;
}

export function SearchForm({ search, onChange, onSubmit }: Props) {
  const field = (name: "target" | "text" | "range" | "from" | "to") => ({
    value: search[name],
    onInput: (event: { currentTarget: { value: string } }) =>
      onChange({ ...search, [name]: event.currentTarget.value }),
  });
  const check = (name: "isRegex" | "matchesCase", label: string) => (
    <label class="check">
      <input type="checkbox" checked={search[name]} onChange={() => onChange({ ...search, [name]: !search[name] })} />
      {label}
    </label>
  );
  return (
    <form
      class="toolbar"
      onSubmit={(event) => {
        event.preventDefault();
        onSubmit(search);
      }}
    >
      <label>
        Namespace
        <Namespaces required value={search.namespace} onChange={(namespace) => onSubmit({ ...search, namespace })} />
      </label>
      <label>
        Time
        <select aria-label="Time" {...field("range")}>
          {[...Object.keys(RANGES), CUSTOM].map((it) => (
            <option key={it}>{it}</option>
          ))}
        </select>
      </label>
      {search.range === CUSTOM && (
        <>
          <label class="long">
            From <input type="datetime-local" step={1} max={LATEST} {...field("from")} />
          </label>
          <label class="long">
            To <input type="datetime-local" step={1} max={LATEST} {...field("to")} />
          </label>
        </>
      )}
      <label class="long">
        Pods
        <input placeholder="All, or deployment/web, app=web, web-0" autocapitalize="off" {...field("target")} />
      </label>
      <label class="long">
        Text
        <input type="search" placeholder="Every line" autocapitalize="off" {...field("text")} />
      </label>
      <div class="toolbar">
        {check("isRegex", "Regular expression")}
        {check("matchesCase", "Match case")}
        <button class="primary">Search</button>
      </div>
    </form>
  );
}
