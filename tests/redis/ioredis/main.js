// Prints the replies of a producer and a worker. Usage: node main.js PORT
const { Redis } = require("ioredis");

const show = (name, value) => console.log(name, JSON.stringify(value).replace(/\d{13}-\d+/g, "ID"));

async function main() {
  const client = new Redis(Number(process.argv[2]), "127.0.0.1", { connectionName: "producer" });
  const worker = client.duplicate();
  const key = "node:jobs";
  await client.xgroup("CREATE", key, "g", "$", "MKSTREAM");
  show("again", await client.xgroup("CREATE", key, "g", "$").catch((error) => error.message));
  const blocked = worker.xreadgroup("GROUP", "g", "one", "COUNT", 1, "BLOCK", 0, "STREAMS", key, ">");
  const first = await client.xadd(key, "MAXLEN", "~", 1000, "*", "job", "é");
  show("blocked", await blocked);
  show("multi", await client.multi().xadd(key, "*", "job", 2).xlen(key).exec());
  show("pipeline", await client.pipeline().xadd(key, "*", "job", Buffer.from([255])).xpending(key, "g").exec());
  show("binary", (await client.xrevrangeBuffer(key, "+", "-", "COUNT", 1))[0][1][1]);
  show("claim", await client.xautoclaim(key, "g", "two", 0, "0"));
  show("ack", await client.xack(key, "g", first));
  show("groups", await client.xinfo("GROUPS", key));
  show("set", [await client.set("node:once", 1, "EX", 60, "NX"), await client.set("node:once", 2, "EX", 60, "NX")]);
  await Promise.all([client.quit(), worker.quit()]);
}

main();
