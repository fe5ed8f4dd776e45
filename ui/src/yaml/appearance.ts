// The editor's colors and spacing, from the page's variables, which reach into its shadow root.

import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorView } from "@codemirror/view";
import { tags } from "@lezer/highlight";

const surface = { background: "var(--card)", color: "var(--text)" };
const control = { ...surface, border: "1px solid var(--border)", borderRadius: "4px" };

export const appearance = [
  EditorView.theme({
    "&": { height: "100%", ...surface },
    "&.cm-focused": { outline: "none" },
    ".cm-scroller": { font: "13px/20px var(--mono)" },
    ".cm-content": { padding: "8px 0", caretColor: "var(--text)" },
    ".cm-gutters": { background: "var(--card)", color: "var(--muted)", border: "none" },
    ".cm-activeLine, .cm-activeLineGutter": { background: "none" },
    "&.cm-focused .cm-activeLine, &.cm-focused .cm-activeLineGutter": { background: "#8882" },
    // The default underline is a data: image, which the content security policy forbids.
    ".cm-lintRange-error": { background: "var(--bad-back)", textDecoration: "underline wavy var(--bad)" },
    ".cm-line:has(.cm-lintPoint)": { background: "var(--bad-back)" },
    ".cm-foldPlaceholder": control,
    ".cm-tooltip": { ...control, borderRadius: "6px", boxShadow: "0 4px 14px #0003" },
    ".cm-tooltip.cm-tooltip-autocomplete > ul": { fontFamily: "var(--mono)" },
    ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--accent)", color: "var(--on-accent)" },
    ".cm-completionInfo": { maxHeight: "240px", overflow: "auto", overflowWrap: "anywhere" },
    ".cm-panels": { ...surface, borderColor: "var(--line)" },
    ".cm-button, .cm-textfield": { ...control, fontSize: "13px" },
    ".cm-panel.cm-search [name=close]": { color: "var(--text)" },
    ".cm-searchMatch": { background: "var(--warn-back)", outline: "1px solid var(--warn)" },
  }),
  syntaxHighlighting(
    HighlightStyle.define([
      { tag: tags.definition(tags.propertyName), color: "var(--series-0)" },
      { tag: tags.string, color: "var(--series-2)" },
      { tag: [tags.comment, tags.meta, tags.separator], color: "var(--muted)" },
      { tag: [tags.labelName, tags.typeName], color: "var(--series-3)" },
    ]),
  ),
];
