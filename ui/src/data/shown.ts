// Whether the user has asked to see an object's values.

import { useState } from "preact/hooks";
import type { KubeObject } from "../api/resources";
import { Store, useStore } from "../state/store";

const configMaps = new Store(false);

/** The choice holds for all ConfigMaps until the page is reloaded, but for a Secret only until its view is left. */
export function useShown({ kind }: KubeObject): [boolean, (shown: boolean) => void] {
  const own = useState(false);
  const shared = useStore(configMaps);
  return kind === "ConfigMap" ? [shared, (shown) => configMaps.set(shown)] : own;
}
