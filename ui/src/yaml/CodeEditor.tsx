// CodeMirror for manifests. In a shadow root it styles itself through the CSS object model, which the content security policy allows.

import { defaultKeymap, history, historyKeymap, indentWithTab } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { foldGutter, foldKeymap } from "@codemirror/language";
import { lintKeymap } from "@codemirror/lint";
import { search, searchKeymap } from "@codemirror/search";
import { EditorState } from "@codemirror/state";
import { EditorView, highlightActiveLine, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
import { useContext, useLayoutEffect, useRef, useState } from "preact/hooks";
import { Kinds } from "../widgets/ObjectLink";
import { appearance } from "./appearance";
import { assistance, type FieldHelp } from "./assistance";

interface Props {
  text: string;
  /** Without it, the text is read-only. */
  onChange?: (text: string) => void;
}

/** Left to itself, Chromium keeps the color of replaced text in a style attribute, which the policy refuses. */
const replaceSelection = EditorView.domEventHandlers({
  beforeinput({ inputType, data }, view) {
    if (inputType !== "insertText" || !data || view.state.selection.main.empty || view.state.readOnly) return false;
    view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

export function CodeEditor({ text, onChange }: Props) {
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView | null>(null);
  const [help, setHelp] = useState<FieldHelp>();
  const catalog = useContext(Kinds);
  const newest = useRef({ text, onChange, catalog });
  useLayoutEffect(() => {
    newest.current = { text, onChange, catalog };
  });
  const readOnly = !onChange;

  useLayoutEffect(() => {
    const root = host.current?.shadowRoot ?? host.current?.attachShadow({ mode: "open" });
    const editor = new EditorView({
      root,
      parent: root,
      doc: newest.current.text,
      extensions: [
        [lineNumbers(), foldGutter(), highlightSpecialChars(), highlightActiveLine(), history(), search({ top: true })],
        keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap, ...foldKeymap, ...lintKeymap]),
        readOnly ? EditorState.readOnly.of(true) : keymap.of([indentWithTab]),
        EditorView.contentAttributes.of({ "aria-label": "YAML", ...(readOnly && { inputmode: "none" }) }),
        [yaml(), appearance, replaceSelection, assistance(() => newest.current.catalog, setHelp)],
        EditorView.updateListener.of(({ docChanged, state }) => {
          if (docChanged && state.doc.toString() !== newest.current.text)
            newest.current.onChange?.(state.doc.toString());
        }),
      ],
    });
    view.current = editor;
    if (!readOnly) editor.focus();
    return () => editor.destroy();
  }, [readOnly]);

  // Only the part that differs is replaced, so that a live update keeps the cursor and the scroll position.
  useLayoutEffect(() => {
    const shown = view.current?.state.doc.toString() ?? text;
    if (shown === text) return;
    const most = Math.min(shown.length, text.length);
    let [from, tail] = [0, 0];
    while (from < most && shown[from] === text[from]) from++;
    while (from + tail < most && shown.at(-1 - tail) === text.at(-1 - tail)) tail++;
    view.current?.dispatch({
      changes: { from, to: shown.length - tail, insert: text.slice(from, text.length - tail) },
    });
  }, [text]);

  return (
    <div class={readOnly ? "editor" : "editor writable"}>
      <div ref={host} />
      <div class="help" role="note" aria-label="Field" tabIndex={0}>
        {help ? (
          <>
            <code>{help.path}</code> <span class="muted">{help.type}</span> {help.description}
          </>
        ) : (
          <span class="muted">
            Put the cursor on a field for its documentation.{" "}
            <span class="keys">
              <kbd>Ctrl F</kbd> searches.{" "}
              {!readOnly && (
                <>
                  <kbd>Ctrl Space</kbd> completes. <kbd>Esc</kbd>, then <kbd>Tab</kbd>, leaves the editor.
                </>
              )}
            </span>
          </span>
        )}
      </div>
    </div>
  );
}
