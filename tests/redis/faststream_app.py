"""Prints what the subscribers of FastStream receive. Usage: faststream_app.py PORT"""

import asyncio
import sys

from faststream.redis import RedisBroker, StreamSub

broker, seen = RedisBroker(f"redis://127.0.0.1:{sys.argv[1]}", logger=None), asyncio.Queue()


@broker.subscriber(stream=StreamSub("fast:orders", group="billing", consumer="one"))
@broker.publisher(stream=StreamSub("fast:invoices", maxlen=100))
async def bill(order: dict):
    await seen.put(f"order {order}")
    return {"invoice": order["id"]}


@broker.subscriber(stream=StreamSub("fast:invoices", last_id="0"))
async def archive(invoice: dict):
    await seen.put(f"invoice {invoice}")


@broker.subscriber(stream=StreamSub("fast:stuck", group="rescue", consumer="two", min_idle_time=50))
async def rescue(job: str):
    await seen.put(f"claimed {job}")


async def main():
    client = await broker.connect()
    await client.xgroup_create("fast:stuck", "rescue", "0", mkstream=True)
    await broker.publish("job", stream="fast:stuck")
    await client.xreadgroup("rescue", "dead", {"fast:stuck": ">"})
    await broker.start()
    for number in range(3):
        await broker.publish({"id": number}, stream="fast:orders")
    print(*sorted([await seen.get() for _ in range(7)]), sep="\n")
    for stream, group in [("fast:orders", "billing"), ("fast:stuck", "rescue")]:
        while (await client.xpending(stream, group))["pending"]:
            await asyncio.sleep(0.02)
    print("all acknowledged")
    await broker.stop()


asyncio.run(main())
