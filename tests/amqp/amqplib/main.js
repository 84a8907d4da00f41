// Usage: node main.js URL
const amqp = require("amqplib");
const { once } = require("node:events");

async function take(channel, queue, count, options = { noAck: true }) {
  const messages = [];
  let consuming;
  await new Promise((resolve) => {
    consuming = channel.consume(queue, (message) => messages.push(message) === count && resolve(), options);
  });
  await channel.cancel((await consuming).consumerTag);
  return messages;
}

async function topics(connection) {
  const channel = await connection.createConfirmChannel();
  await channel.assertExchange("node.logs", "topic");
  await channel.assertQueue("node.errors");
  await channel.bindQueue("node.errors", "node.logs", "*.error");
  const headers = { small: 1, large: 2 ** 40, fraction: 0.5, list: [true, "two"], table: { none: null } };
  for (const key of ["disk.error", "disk.info", "net.error"]) {
    channel.publish("node.logs", key, Buffer.from(`about ${key}`), { persistent: true, headers });
  }
  await channel.waitForConfirms();
  console.log("queue:", JSON.stringify(await channel.checkQueue("node.errors")));
  for (const { fields, properties, content } of await take(channel, "node.errors", 2)) {
    const entries = Object.entries(properties.headers).sort();
    console.log(`topic: ${fields.routingKey}, ${content}, ${JSON.stringify(entries)}`);
  }
  channel.publish("node.logs", "nowhere", Buffer.from("unroutable"), { mandatory: true });
  const [{ fields, content }] = await once(channel, "return");
  console.log(`returned: ${fields.replyCode} ${fields.replyText}, ${content}`);
}

async function retries(connection) {
  const channel = await connection.createChannel();
  await channel.assertQueue("node.work", { deadLetterExchange: "", deadLetterRoutingKey: "node.wait" });
  await channel.assertQueue("node.wait", { deadLetterExchange: "", deadLetterRoutingKey: "node.work", messageTtl: 100 });
  await channel.prefetch(1);
  channel.sendToQueue("node.work", Buffer.from("job"));
  for (let round = 0; round < 3; round++) {
    const [message] = await take(channel, "node.work", 1, {});
    const deaths = (message.properties.headers["x-death"] ?? []).map((it) => `${it.queue} ${it.reason} ${it.count}`);
    console.log(`retry: ${JSON.stringify(deaths)}`);
    if (round < 2) channel.nack(message, false, false);
    else channel.ack(message);
  }
}

async function requests(connection) {
  const [server, caller] = [await connection.createChannel(), await connection.createChannel()];
  await server.assertQueue("node.upper", { durable: false, autoDelete: true });
  await server.consume("node.upper", (request) => {
    const { replyTo, correlationId } = request.properties;
    server.sendToQueue(replyTo, Buffer.from(request.content.toString().toUpperCase()), { correlationId });
    server.ack(request);
  });
  const { queue } = await caller.assertQueue("", { exclusive: true });
  for (const replyTo of [queue, "amq.rabbitmq.reply-to"]) {
    let answer;
    const answered = new Promise((resolve) => (answer = resolve));
    await caller.consume(replyTo, answer, { noAck: true });
    caller.sendToQueue("node.upper", Buffer.from("hello"), { replyTo, correlationId: "7" });
    const reply = await answered;
    console.log(`reply: ${reply.content}, ${reply.properties.correlationId}`);
  }
}

async function errors(connection) {
  for (const action of [(it) => it.checkQueue("node.missing"), (it) => it.assertExchange("node.logs", "fanout")]) {
    const channel = await connection.createChannel();
    channel.on("error", () => {});
    await action(channel).catch((error) => console.log(`error: ${error.message}`));
  }
}

async function main() {
  const connection = await amqp.connect(process.argv[2]);
  for (const scenario of [topics, retries, requests, errors]) await scenario(connection);
  await connection.close();
}

main();
