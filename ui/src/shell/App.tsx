// The frame around every page, and which page an address shows.

import { useEffect, useErrorBoundary, useRef, useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { usePolled } from "../api/poll";
import { discover } from "../api/discovery";
import type { Catalog } from "../api/resources";
import { clusterName, outage, session } from "../api/session";
import { FLOW, FlowPage } from "../flow/Flow";
import { SearchPage } from "../logs/SearchPage";
import { CreatePage } from "../pages/CreatePage";
import { ListPage } from "../pages/ListPage";
import { ObjectPage } from "../pages/ObjectPage";
import { Overview } from "../pages/Overview";
import { listLink, readRoute, type Route, route } from "../state/route";
import { useStore } from "../state/store";
import { Kinds } from "../widgets/ObjectLink";
import { Problem } from "../widgets/Problem";
import { Header } from "./Header";
import { Palette } from "./Palette";
import { Sidebar } from "./Sidebar";
import { SignIn } from "./SignIn";

const NO_KINDS: Catalog = new Map();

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
  // For users who may not list all namespaces at once: the last one that they opened.
  const [home, setHome] = useState(at.namespace || "default");
  const [isMenuOpen, setMenuOpen] = useState(false);
  const mayAtHome = useAccess(home);
  const mayCreate = [...(catalog?.values() ?? [])].some((it) => mayAtHome("create", it.group, it.plural));
  const main = useRef<HTMLElement>(null);
  const page = [at.resource, at.name && at.namespace, at.name].join("/");

  useEffect(() => {
    if (!at.name && catalog?.get(at.resource)?.namespaced) setNamespace(at.namespace);
    if (at.namespace) setHome(at.namespace);
  }, [at, catalog]);
  useEffect(() => setMenuOpen(false), [at]);
  useEffect(() => {
    document.title = `${at.name || at.resource || "Overview"} · ${clusterName.value} · Caravel`;
    main.current?.focus();
    main.current?.scrollTo(0, 0);
  }, [at.name, at.resource]);
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      const target = event.target as Element;
      if (target.closest("dialog, .xterm")) return;
      const isPlain = !target.closest("input, textarea, select, .editor") && !event.ctrlKey && !event.metaKey;
      if ((event.key === "k" && (event.ctrlKey || event.metaKey)) || (isPlain && event.key === ":")) setSearching(true);
      else if (isPlain && event.key === "/") document.querySelector<HTMLElement>("main [type=search]")?.focus();
      else return;
      event.preventDefault();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);

  return (
    <div class={isMenuOpen ? "frame menu-open" : "frame"}>
      <Header
        user={user}
        createLink={mayCreate ? listLink("create", at.namespace || namespace || home) : undefined}
        isMenuOpen={isMenuOpen}
        onMenu={() => setMenuOpen(!isMenuOpen)}
        onSearch={() => setSearching(true)}
      />
      <Sidebar
        catalog={catalog}
        current={at.resource}
        namespace={namespace}
        home={home}
        onFollow={() => setMenuOpen(false)}
      />
      <main ref={main} tabIndex={-1}>
        <Kinds.Provider value={catalog ?? NO_KINDS}>
          {catalog ? <Page key={page} at={at} catalog={catalog} /> : <Problem error={error} />}
        </Kinds.Provider>
      </main>
      {searching && catalog && (
        <Palette catalog={catalog} namespace={namespace} home={home} onClose={() => setSearching(false)} />
      )}
    </div>
  );
}

function Page({ at, catalog }: { at: Route; catalog: Catalog }) {
  // A custom resource can hold anything, and must not take the other pages down with it.
  const [failure] = useErrorBoundary() as [unknown, () => void];
  // An object's page outlasts its CRD, since it may hold an unsaved edit.
  const [opened] = useState(at.name ? catalog.get(at.resource) : undefined);
  const resource = catalog.get(at.resource) ?? opened;
  if (failure) return <Problem error={new Error("This page cannot be shown. Use kubectl for this object.")} />;
  if (!at.resource) return <Overview at={at} catalog={catalog} />;
  if (at.resource === FLOW) return <FlowPage at={at} catalog={catalog} />;
  if (at.resource === "create") return <CreatePage at={at} catalog={catalog} />;
  if (at.resource === "logs") return <SearchPage at={at} />;
  if (!resource) return <Problem error={new Error(`The server has no resource "${at.resource}".`)} />;
  return at.name ? <ObjectPage at={at} resource={resource} /> : <ListPage at={at} resource={resource} />;
}
