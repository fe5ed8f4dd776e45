// Which kinds and objects a search finds, the best first. Pure.

import type { Name } from "../api/names";
import type { Resource } from "../api/resources";

const isCalled = (it: Resource, word: string) =>
  it.shortNames.includes(word) || it.id === word || it.plural === word || it.kind.toLowerCase() === word;

export const wordsOf = (text: string): string[] =>
  text
    .toLowerCase()
    .split(/[\s/]+/)
    .filter(Boolean);

/** `anywhere` also takes a text from the middle of a kind's name. */
export function matchingKinds(kinds: Resource[], text: string, anywhere: boolean): Resource[] {
  const wanted = text.trim().toLowerCase();
  const rank = (it: Resource) => (isCalled(it, wanted) ? 0 : it.id.startsWith(wanted) ? 1 : 2);
  return kinds.filter((it) => rank(it) < 2 || (anywhere && it.id.includes(wanted))).sort((a, b) => rank(a) - rank(b));
}

/** The kinds that the words name, such as `rs` in `rs web`. */
export const namedKinds = (kinds: Resource[], words: string[]): Resource[] =>
  words.length < 2 ? [] : kinds.filter((it) => words.some((word) => isCalled(it, word)));

/** Each word must be in the name or the namespace, or name the kind; at least one must be in the name. */
export function matchingNames(names: Name[], words: string[]): Name[] {
  const ranked = names.flatMap((it) => {
    const name = it.name.toLowerCase();
    const inName = words.filter((word) => name.includes(word));
    const fits = (word: string) => inName.includes(word) || it.namespace.includes(word) || isCalled(it.resource, word);
    if (inName.length === 0 || !words.every(fits)) return [];
    return { it, rank: inName.includes(name) ? 0 : inName.some((word) => name.startsWith(word)) ? 1 : 2 };
  });
  const byText = (a: string, b: string) => (a < b ? -1 : Number(a > b));
  ranked.sort(
    (a, b) =>
      a.rank - b.rank ||
      a.it.name.length - b.it.name.length ||
      byText(a.it.name, b.it.name) ||
      byText(a.it.resource.id, b.it.resource.id),
  );
  return ranked.map(({ it }) => it);
}
