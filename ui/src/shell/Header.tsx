// The top bar: search, theme, the cluster, and who is signed in.

import { credentials } from "../api/credentials";
import { signOut } from "../api/oidc";
import { clusterName } from "../api/session";
import { useStore } from "../state/store";
import { theme, THEMES } from "../state/theme";

interface Props {
  user: string;
  /** Unset if the user may not create anything. */
  createLink?: string;
  isMenuOpen: boolean;
  onMenu: () => void;
  onSearch: () => void;
}

export function Header({ user, createLink, isMenuOpen, onMenu, onSearch }: Props) {
  const chosen = useStore(theme);
  return (
    <header class="top">
      <button class="skip" onClick={() => document.querySelector("main")?.focus()}>
        Skip to content
      </button>
      <button class="menu" aria-label="Menu" aria-expanded={isMenuOpen} onClick={onMenu}>
        ☰
      </button>
      <a class="brand" href="#/">
        <img src="icon.svg" alt="" width={24} height={24} /> Caravel
      </a>
      <button class="search" onClick={onSearch}>
        Search <span>by name or kind…</span> <kbd>Ctrl K</kbd>
      </button>
      {createLink && (
        <a class="button" href={createLink}>
          Create
        </a>
      )}
      <div class="account">
        <strong class="cluster" title="Cluster">
          {clusterName.value}
        </strong>
        <select aria-label="Theme" value={chosen} onChange={(event) => theme.set(event.currentTarget.value)}>
          {THEMES.map((it) => (
            <option key={it} value={it}>
              {it}
            </option>
          ))}
        </select>
        <span class="user" title="Signed in as">
          {user}
        </span>
        {credentials.value && <button onClick={signOut}>Sign out</button>}
      </div>
    </header>
  );
}
