// A shell in one of a pod's containers. It starts when its tab is first shown, and lasts while the pod's page is open.

import type { Pod } from "kubernetes-types/core/v1";
import { useEffect, useRef, useState } from "preact/hooks";
import { pathTo, PODS } from "../api/resources";
import { printable } from "../format";
import { Debug } from "./Debug";
import { runShell } from "./shell";

export function Terminal({ pod, isShown }: { pod: Pod; isShown: boolean }) {
  const [wasShown, setWasShown] = useState(isShown);
  if (isShown && !wasShown) setWasShown(true);
  return wasShown ? <Session pod={pod} isShown={isShown} /> : null;
}

function Session({ pod, isShown }: { pod: Pod; isShown: boolean }) {
  const { containers = [], initContainers = [], ephemeralContainers = [] } = pod.spec ?? {};
  const names = [...containers, ...initContainers, ...ephemeralContainers].map((it) => it.name);
  const preferred = pod.metadata?.annotations?.["kubectl.kubernetes.io/default-container"];
  const [container, setContainer] = useState(names.find((it) => it === preferred) ?? names[0] ?? "");
  const [attempt, setAttempt] = useState(0);
  const [ended, setEnded] = useState("");
  const screen = useRef<HTMLDivElement>(null);
  const path = pathTo(PODS, pod);
  const isEphemeral = ![...containers, ...initContainers].some((it) => it.name === container);
  const state = pod.status?.ephemeralContainerStatuses?.find((it) => it.name === container)?.state;
  const isStarting = isEphemeral && !state?.running && !state?.terminated;
  const hint = isStarting
    ? (state?.waiting?.message ?? "The container is starting…")
    : "Shift+Tab leaves the terminal.";
  useEffect(() => {
    if (isShown) screen.current?.querySelector("textarea")?.focus();
  }, [isShown]);
  useEffect(() => {
    if (!screen.current || isStarting) return;
    const abort = new AbortController();
    void runShell(screen.current, path, container, abort.signal).then((why) => abort.signal.aborted || setEnded(why));
    return () => {
      abort.abort();
      setEnded("");
    };
  }, [path, container, attempt, isStarting]);
  return (
    <>
      <div class="toolbar" hidden={!isShown}>
        <select aria-label="Container" value={container} onChange={(event) => setContainer(event.currentTarget.value)}>
          {names.map((it) => (
            <option key={it}>{it}</option>
          ))}
        </select>
        {ended && <button onClick={() => setAttempt(attempt + 1)}>Reconnect</button>}
        {ended && !isEphemeral && <Debug pod={pod} target={container} onAdded={setContainer} />}
        <span role="status" class={ended ? "" : "muted"}>
          {printable(ended || hint)}
        </span>
      </div>
      <div class="shell" hidden={!isShown}>
        <div ref={screen} />
      </div>
    </>
  );
}
