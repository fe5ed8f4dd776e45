// Searches the logs of a namespace or a workload on the nodes, those of deleted pods too.

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { asApiError, type Query, request } from "../api/client";
import { amount, count } from "../format";
import { listLink, type Route } from "../state/route";
import { Problem } from "../widgets/Problem";
import { LogTools, LogView } from "./LogView";
import { linesOf, requestOf, type Results, type Search, warningsOf } from "./search";
import { SearchForm } from "./SearchForm";

interface Outcome {
  state: "searching" | "cancelled" | "done";
  error?: Error;
  found?: { results: Results; path: string; query: Query };
}

export function SearchPage({ at }: { at: Route }) {
  const namespace = at.namespace || "default";
  const [options, setOptions] = useState<Omit<Search, "namespace">>({
    target: at.filter,
    text: "",
    isRegex: false,
    matchesCase: false,
    range: "Last 24 hours",
    from: "",
    to: "",
  });
  const [{ state, error, found }, setOutcome] = useState<Outcome>({ state: "searching" });
  const running = useRef<AbortController | undefined>(undefined);

  const start = ({ path, query }: { path: string; query: Query }) => {
    running.current?.abort();
    const { signal } = (running.current = new AbortController());
    setOutcome({ state: "searching" });
    request<Results>(path, { query, signal }).then(
      (results) => signal.aborted || setOutcome({ state: "done", found: { results, path, query } }),
      (thrown: unknown) => signal.aborted || setOutcome({ state: "done", error: asApiError(thrown) }),
    );
  };
  const cancel = () => {
    running.current?.abort();
    setOutcome({ state: "cancelled" });
  };
  const submit = (search: Search) => {
    // A new address starts the search by itself.
    if (search.namespace === namespace && search.target === at.filter) start(requestOf(search, Date.now()));
    else location.hash = listLink("logs", search.namespace, search.target);
  };
  useEffect(() => {
    setOptions({ ...options, target: at.filter });
    start(requestOf({ ...options, namespace, target: at.filter }, Date.now()));
    return () => running.current?.abort();
    // eslint-disable-next-line hooks/exhaustive-deps -- the other fields apply when the form is submitted
  }, [namespace, at.filter]);

  const lines = useMemo(() => (found ? linesOf(found.results) : []), [found]);
  const warnings = found ? warningsOf(found.results) : [];
  const until = found?.results.truncated?.until;
  return (
    <div class="page fill log-search">
      <header class="title">
        <h1>Logs</h1>
      </header>
      <SearchForm search={{ ...options, namespace }} onChange={setOptions} onSubmit={submit} />
      <Problem error={error} />
      {warnings.length > 0 && <p class="problem warning">{warnings.join("\n")}</p>}
      <div class="toolbar">
        <span class="muted" role="status">
          {state === "searching" && "Searching…"}
          {state === "cancelled" && "The search was cancelled."}
          {found && `${count(lines.length, "line")}, ${amount(found.results.scannedBytes, "bytes")} searched`}
        </span>
        {state === "searching" && <button onClick={cancel}>Cancel</button>}
        {found && until && (
          <button onClick={() => start({ path: found.path, query: { ...found.query, untilTime: until } })}>
            Older lines
          </button>
        )}
        {lines.length > 0 && <LogTools lines={lines} name={namespace} />}
      </div>
      {lines.length > 0 && <LogView lines={lines} wanted={found?.query.text ?? ""} hasSources follows />}
      {found && lines.length === 0 && (
        <p class="empty">No lines match. Nodes keep the logs of deleted pods only up to a size and an age.</p>
      )}
    </div>
  );
}
