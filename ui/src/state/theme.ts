// Light or dark: the system's choice, unless the user makes another.

import { Store } from "./store";

const KEY = "caravel.theme";
const system = matchMedia("(prefers-color-scheme: dark)");

export const THEMES = ["System", "Light", "Dark"];
export const theme = new Store(localStorage.getItem(KEY) ?? "System");
export const isDark = new Store(false);

function apply(): void {
  const dark = theme.value === "System" ? system.matches : theme.value === "Dark";
  document.documentElement.dataset.theme = dark ? "dark" : "light";
  localStorage.setItem(KEY, theme.value);
  isDark.set(dark);
}

apply();
theme.subscribe(apply);
system.addEventListener("change", apply);
