// Whether the window is as narrow as a phone's. The width is that of phone.css.

import { Store } from "../state/store";

const query = matchMedia("(width < 800px)");

export const isNarrow = new Store(query.matches);
query.addEventListener("change", () => isNarrow.set(query.matches));
