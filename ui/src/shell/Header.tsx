// The top bar: search, theme, and who is signed in.

import { credentials } from "../api/credentials";
import { signOut } from "../api/oidc";
import { useStore } from "../store";
import { theme, THEMES } from "../theme";

export function Header({ user, onSearch }: { user: string; onSearch: () => void }) {
  const chosen = useStore(theme);
  return (
    <header class="top">
      <button class="skip" onClick={() => document.querySelector("main")?.focus()}>
        Skip to content
      </button>
      <a class="brand" href="#/">
        <img src="icon.svg" alt="" width={24} height={24} /> Caravel
      </a>
      <button class="search" onClick={onSearch}>
        Go to a kind… <kbd>Ctrl K</kbd>
      </button>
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
    </header>
  );
}
