// xterm.js writes <style> elements and style attributes, which the content security policy forbids. The CSS object model is allowed.

/** Makes new elements route their styles there, until the returned function is called. xterm.js's `documentOverride` misses some. */
export function routeStyles(): () => void {
  const create = document.createElement.bind(document);
  const sheets = new Set<CSSStyleSheet>();
  const createElement = (tag: string): HTMLElement => {
    const element = create(tag === "style" ? "template" : tag);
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
  Object.defineProperty(document, "createElement", { value: createElement, configurable: true });
  return () => {
    Reflect.deleteProperty(document, "createElement");
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((it) => !sheets.has(it));
  };
}
