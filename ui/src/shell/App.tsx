// The frame around every page, and which page an address shows.

import { useEffect, useErrorBoundary, useRef, useState } from "preact/hooks";
import { usePolled } from "../api/poll";
import { discover } from "../api/discovery";
import type { Catalog } from "../api/resources";
import { outage, session } from "../api/session";
import { ListPage } from "../pages/ListPage";
import { ObjectPage } from "../pages/ObjectPage";
import { Overview } from "../pages/Overview";
import { readRoute, type Route, route } from "../route";
import { useStore } from "../store";
import { Problem } from "../widgets/Problem";
import { Header } from "./Header";
import { Palette } from "./Palette";
import { Sidebar } from "./Sidebar";
import { SignIn } from "./SignIn";

export function App() {
  const [now, why] = [useStore(session), useStore(outage)];
  // A sign-in replaces the address without an event.
  useEffect(readRoute, [now.state]);
  return (
    <>
      <div role="status">{why && <p class="outage">Reconnecting. What you see may be out of date. {why}</p>}</div>
      {now.state === "out" && <SignIn why={now.why} />}
      {now.state === "in" && <Frame key={now.user} user={now.user} />}
    </>
  );
}

function Frame({ user }: { user: string }) {
  const at = useStore(route);
  const { data: catalog, error } = usePolled("discovery", 15, discover);
  const [searching, setSearching] = useState(false);
  const [namespace, setNamespace] = useState(at.namespace);
  const main = useRef<HTMLElement>(null);
  const page = [at.resource, at.name && at.namespace, at.name].join("/");

  useEffect(() => {
    if (!at.name && catalog?.get(at.resource)?.namespaced) setNamespace(at.namespace);
  }, [at, catalog]);
  useEffect(() => {
    document.title = `${at.name || at.resource || "Overview"} · Caravel`;
    main.current?.focus();
    main.current?.scrollTo(0, 0);
  }, [at.name, at.resource]);
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      const target = event.target as Element;
      if (target.closest("dialog, .xterm")) return;
      const isPlain = !target.closest("input, textarea, select") && !event.ctrlKey && !event.metaKey;
      if ((event.key === "k" && (event.ctrlKey || event.metaKey)) || (isPlain && event.key === ":")) setSearching(true);
      else if (isPlain && event.key === "/") document.querySelector<HTMLElement>("main [type=search]")?.focus();
      else return;
      event.preventDefault();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);

  return (
    <div class="frame">
      <Header user={user} onSearch={() => setSearching(true)} />
      <Sidebar catalog={catalog} current={at.resource} namespace={namespace} />
      <main ref={main} tabIndex={-1}>
        {catalog ? <Page key={page} at={at} catalog={catalog} /> : <Problem error={error} />}
      </main>
      {searching && catalog && <Palette catalog={catalog} namespace={namespace} onClose={() => setSearching(false)} />}
    </div>
  );
}

function Page({ at, catalog }: { at: Route; catalog: Catalog }) {
  // A custom resource can hold anything, and must not take the other pages down with it.
  const [failure] = useErrorBoundary() as [unknown, () => void];
  const resource = catalog.get(at.resource);
  if (failure) return <Problem error={new Error("This page cannot be shown. Use kubectl for this object.")} />;
  if (!at.resource) return <Overview />;
  if (!resource) return <Problem error={new Error(`The server has no resource "${at.resource}".`)} />;
  return at.name ? (
    <ObjectPage at={at} resource={resource} catalog={catalog} />
  ) : (
    <ListPage at={at} resource={resource} />
  );
}
