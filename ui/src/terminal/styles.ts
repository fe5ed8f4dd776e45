// xterm.js writes <style> elements and style attributes, which the content security policy forbids. The CSS object model is allowed.

/** A stand-in for `document` whose elements route their styles there, and the way to remove those styles. */
export function strictDocument(): { document: Document; dispose: () => void } {
  const sheets = new Set<CSSStyleSheet>();
  const createElement = (tag: string): HTMLElement => {
    const element = document.createElement(tag === "style" ? "template" : tag);
    if (tag === "style") {
      const sheet = new CSSStyleSheet();
      sheets.add(sheet);
      document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
      Object.defineProperty(element, "textContent", { set: (css: string) => sheet.replaceSync(css) });
    } else if (tag === "span") {
      const setAttribute = element.setAttribute.bind(element);
      element.setAttribute = (name, value) =>
        name === "style" ? void (element.style.cssText = value) : setAttribute(name, value);
    }
    return element;
  };
  const get = (target: Document, key: PropertyKey): unknown => {
    const value: unknown = key === "createElement" ? createElement : Reflect.get(target, key);
    return typeof value === "function" ? value.bind(target) : value;
  };
  const dispose = () => (document.adoptedStyleSheets = document.adoptedStyleSheets.filter((it) => !sheets.has(it)));
  return { document: new Proxy(document, { get }), dispose };
}
