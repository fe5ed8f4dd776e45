// Whether an IPv4 or IPv6 address is in a CIDR. Pure.

/** The address as 32 or 128 binary digits. */
function bitsOf(address: string): string {
  const binary = (parts: string[], radix: number, width: number) =>
    parts.map((it) => parseInt(it, radix).toString(2).padStart(width, "0")).join("");
  if (!address.includes(":")) return binary(address.split("."), 10, 8);
  const [head = "", tail = ""] = address.split("::").map((half) => binary(half.split(":").filter(Boolean), 16, 16));
  return head.padEnd(128 - tail.length, "0") + tail;
}

export function contains(cidr: string, address: string): boolean {
  const [network = "", length] = cidr.split("/");
  const [outer, inner] = [bitsOf(network), bitsOf(address)];
  return outer.length === inner.length && inner.startsWith(outer.slice(0, Number(length)));
}
