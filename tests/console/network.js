// The network between the nodes of a test, as a process of its own. It forwards each node's
// advertised address to its listener. The message { pid, target } cuts one node off, and an empty
// one ends that.

import { readdirSync, readFileSync, readlinkSync } from "node:fs";
import net from "node:net";

const links = new Set();
let cut = {};

const portOf = (address) => Number(address.split(":")[1]);

// All nodes connect from one address, so only the owner of a socket tells them apart.
function owns(pid, port) {
  const local = `:${port.toString(16).toUpperCase().padStart(4, "0")}`;
  const rows = readFileSync("/proc/net/tcp", "utf8").split("\n").map((it) => it.trim().split(/\s+/));
  const sockets = rows.filter((it) => it[1]?.endsWith(local)).map((it) => `socket:[${it[9]}]`);
  return readdirSync(`/proc/${pid}/fd`).some((fd) => {
    try {
      return sockets.includes(readlinkSync(`/proc/${pid}/fd/${fd}`));
    } catch {
      return false;
    }
  });
}

// A cut link stays open and carries nothing, as in a real network.
function applyCut(link) {
  if (!cut.pid || owns(cut.pid, link.port) === (link.target === cut.target)) return;
  link.isCut = true;
  link.from.unpipe();
  link.to.unpipe();
}

for (const route of process.argv.slice(2)) {
  const [advertised, target] = route.split("=");
  const forward = (from) => {
    const link = { from, to: net.connect({ port: portOf(target), host: "127.0.0.1", noDelay: true }), port: from.remotePort ?? 0, target };
    link.close = () => [link.from.destroy(), link.to.destroy(), links.delete(link)];
    for (const socket of [link.from, link.to]) socket.on("error", link.close).on("close", link.close);
    from.pipe(link.to).pipe(from);
    links.add(link);
    applyCut(link);
  };
  net.createServer({ noDelay: true }, forward).listen(portOf(advertised), "127.0.0.1");
}

process.on("message", (message) => {
  cut = message;
  for (const link of links) link.isCut ? link.close() : applyCut(link);
});
