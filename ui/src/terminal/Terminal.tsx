// A shell in one of a pod's containers.

import type { Pod } from "kubernetes-types/core/v1";
import { useEffect, useRef, useState } from "preact/hooks";
import { pathTo, PODS } from "../api/resources";
import { printable } from "../format";
import { runShell } from "./shell";

export function Terminal({ pod }: { pod: Pod }) {
  const { containers = [], initContainers = [], ephemeralContainers = [] } = pod.spec ?? {};
  const names = [...containers, ...initContainers, ...ephemeralContainers].map((it) => it.name);
  const preferred = pod.metadata?.annotations?.["kubectl.kubernetes.io/default-container"];
  const [container, setContainer] = useState(names.find((it) => it === preferred) ?? names[0] ?? "");
  const [attempt, setAttempt] = useState(0);
  const [ended, setEnded] = useState("");
  const screen = useRef<HTMLDivElement>(null);
  const path = pathTo(PODS, pod);
  useEffect(() => {
    if (!screen.current) return;
    const abort = new AbortController();
    void runShell(screen.current, path, container, abort.signal).then((why) => abort.signal.aborted || setEnded(why));
    return () => {
      abort.abort();
      setEnded("");
    };
  }, [path, container, attempt]);
  return (
    <>
      <div class="toolbar">
        <select aria-label="Container" value={container} onChange={(event) => setContainer(event.currentTarget.value)}>
          {names.map((it) => (
            <option key={it}>{it}</option>
          ))}
        </select>
        {ended && <button onClick={() => setAttempt(attempt + 1)}>Reconnect</button>}
        <span role="status" class={ended ? "" : "muted"}>
          {printable(ended) || "Shift+Tab leaves the terminal."}
        </span>
      </div>
      <div class="shell">
        <div ref={screen} />
      </div>
    </>
  );
}
