// Connects xterm.js to a shell in a container, by the exec subresource's channel protocol.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { asApiError, send, socket } from "../api/client";
import { untilClosed } from "../api/session";
import { routeStyles } from "./styles";

const [STDIN, STDOUT, STATUS, RESIZE] = [0, 1, 3, 4];
/** Bytes. A browser cannot slow a WebSocket down. */
const MAX_PENDING = 2 << 20;
const NO_SHELL = /executable.* not found/;
const COMMAND = ["sh", "-c", "export TERM=xterm-256color; command -v bash > /dev/null && exec bash; exec sh"];

/** Resolves with why the shell ended. Its screen stays until `signal` aborts. */
export async function runShell(
  element: HTMLElement,
  podPath: string,
  container: string,
  signal: AbortSignal,
): Promise<string> {
  const restore = routeStyles();
  const { fontFamily, backgroundColor } = getComputedStyle(element);
  const terminal = new Terminal({
    fontFamily,
    fontSize: 13,
    scrollback: 5000,
    screenReaderMode: true,
    theme: { background: backgroundColor },
    // A program's output must not become a link.
    linkHandler: { activate: () => undefined },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  terminal.open(element);
  const observer = new ResizeObserver(() => element.offsetParent && fit.fit());
  observer.observe(element);
  signal.addEventListener("abort", () => {
    observer.disconnect();
    terminal.dispose();
    restore();
  });

  const path = `${podPath}/exec?${COMMAND.map((it) => `command=${encodeURIComponent(it)}`).join("&")}`;
  const query = { container, stdin: "true", stdout: "true", tty: "true" };
  const exec = socket(path, query, ["v5.channel.k8s.io", "v4.channel.k8s.io"]);
  const write = (channel: number, text: string) => {
    if (exec.readyState === WebSocket.OPEN) exec.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  };
  const resize = () => write(RESIZE, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
  let why = "The connection was lost.";
  terminal.onData((text) => write(STDIN, text));
  terminal.onResize(resize);
  exec.onopen = () => {
    resize();
    terminal.focus();
  };
  let [pending, isDropping] = [0, false];
  const show = (bytes: Uint8Array) => {
    if (pending > MAX_PENDING) {
      if (!isDropping) terminal.write("\r\n[output dropped: it came faster than it can be shown]\r\n");
      isDropping = true;
      return;
    }
    [pending, isDropping] = [pending + bytes.length, false];
    terminal.write(bytes, () => (pending -= bytes.length));
  };
  exec.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
    const [channel, bytes] = [new Uint8Array(data)[0], new Uint8Array(data).subarray(1)];
    if (channel === STDOUT) show(bytes);
    if (channel === STATUS && bytes.length > 0)
      why = (JSON.parse(new TextDecoder().decode(bytes)) as { message?: string }).message ?? "The shell exited.";
  };
  if ((await untilClosed(exec, signal, false)).opened)
    return NO_SHELL.test(why)
      ? "This container's image has no shell. Use a debug container."
      : why.replace(/^Internal error occurred: /, "");
  // A browser does not say why a WebSocket was refused; the same request without the upgrade does.
  return send(path, { query, signal }).then(
    () => why,
    (error: unknown) => asApiError(error).message,
  );
}
