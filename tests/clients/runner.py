"""Executes the calls of cases.json with the Python client. runner.mjs and runner.go do the same for theirs.

A runner reads one call per line and prints one result per line, both in JSON. Keys and values are in hex. A revision
is whatever the runner has printed before, and null means absent. A failure is {"error": code}, with the other
fields of its body. The call "values" reads a watch until the client marks the end of the initial values. The call
"delete_all" deletes the entries of a scan in one transaction, and names their keys as the client has returned them.
The call "lock" takes the lock that its key names. "guarded_put", "check", "wait_lost" and "unlock" use the newest lock.
"execute" runs its one operation, and returns the whole result. "clear" names the keyspace, or else its `confirm`.
"use" changes the keyspace, and keeps the connection. "load" lets `callers` put a value again and again `for_ms`.
The other two runners do not wait for a call that has `in_background`. Their call "violations" returns how many
messages NATS has forbidden.
"""

import asyncio
import json
import sys
import time
from typing import Any

import bus_kv
from bus_kv.knobs import Knobs

Fields = dict[str, Any]
BYTE_FIELDS = ("key", "value", "prefix", "start", "end")
OPTIONS = ("minimum", "maximum", "if_exists", "previous")


def arguments(call: Fields) -> Fields:
    """Return the arguments of a call under the names of the Python client."""
    fields: Fields = {name: bytes.fromhex(call[name]) for name in BYTE_FIELDS if name in call}
    fields |= {name: call[name] for name in ("ttl_ms", "by", "reverse", "match", *OPTIONS) if name in call}
    if "revision" in call:
        fields["if_version"] = call["revision"] and tuple(call["revision"])
    return fields


def shown(item: Any) -> Fields:
    """Convert an entry, a change or the result of an operation."""
    get = item.get if isinstance(item, dict) else lambda name: getattr(item, name, None)
    if get("code"):
        return failure(item)
    return {
        "key": (get("key") or b"").hex(),
        "value": (get("value") or b"").hex(),
        "previous": None if (previous := get("previous")) is None else previous.hex(),
        "op": get("op"),
        "revision": get("version"),
        "expires": bool(get("expires_at")),
        "cursor": get("cursor"),
        "found": get("found"),
        "expires_at": get("expires_at"),
        "time": get("time_ms") or get("time"),
        "shard": get("shard"),
        "request_id": get("request_id"),
    }


def failure(body: Fields) -> Fields:
    return {**body, "error": body["code"], "revision": body.get("version")}


class Runner:
    db: bus_kv.Client | None = None
    keyspace: str
    watch: Any
    lock: bus_kv.Lock
    session: bus_kv.KeySession | None = None

    async def answer(self, call: Fields) -> Fields:
        try:
            async with asyncio.timeout(call.get("cancel_after_ms", 10**9) / 1000):
                return await (self.connect if call["call"] == "connect" else self.execute)(call)
        except bus_kv.BusKVError as error:
            return failure({**error.to_body()})
        except TimeoutError:  # a cancelled task gets no error from the client
            return {"error": "OUTCOME_UNKNOWN"}

    async def connect(self, call: Fields) -> Fields:
        if self.db is not None:
            await self.db.close()
        # An attempt then lasts a second, as in the other clients.
        knobs = Knobs(client_timeout_s=call["timeout_ms"] / 1000, suspect_after_ms=500)
        self.db = await bus_kv.connect(
            call["url"], root=call["root"], knobs=Knobs() if "has_defaults" in call else knobs
        )
        self.keyspace = call["keyspace"]
        await self.db.get("any", keyspace=self.keyspace)  # the other clients do this themselves
        return {}

    async def load(self, db: bus_kv.Client, value: bytes, callers: int, for_ms: int) -> Fields:
        counts, end_s = {"puts": 0, "failures": 0}, time.monotonic() + for_ms / 1000

        async def put(key: str) -> None:
            while time.monotonic() < end_s:
                try:
                    await db.put(key, value, keyspace=self.keyspace)
                    counts["puts"] += 1
                except bus_kv.BusKVError:
                    counts["failures"] += 1

        await asyncio.gather(*[put(str(i)) for i in range(callers)])
        return counts

    async def execute(self, call: Fields) -> Fields:  # noqa: C901  # one branch per call
        db, given = self.db, {**arguments(call), "keyspace": self.keyspace}
        assert db is not None
        operations = [{"op": op["call"], **arguments(op)} for op in call.get("ops", ())]
        match call["call"]:
            case "close":
                await db.close()
            case "together":
                return {"results": await asyncio.gather(*map(self.answer, call["calls"]))}
            case "get" | "put" | "delete" | "purge":
                return shown(await getattr(db, call["call"])(**given))
            case "create" | "update":
                return shown(await db.put(**{"if_version": None, **given}))
            case "touch":
                return shown(await db.touch(**{"ttl_ms": None, **given}))
            case "refresh":
                await db.refresh(version=given.pop("if_version"), **given)
            case "lock":
                timeout_s = 0 if call.get("only_tries") else call.get("wait_ms", 0) / 1000 or None
                lock = db.lock(given.pop("key").decode(), timeout_s=timeout_s, **given)
                await lock.acquire()
                self.lock = lock
                return {"token": self.lock.token}
            case "guarded_put":
                async with db.transaction(keyspace=self.keyspace) as tx:
                    tx.require(self.lock)
                    tx.put(given["key"], given["value"])
            case "use":
                self.keyspace = call["keyspace"]
            case "load":
                return await self.load(db, given["value"], call["callers"], call["for_ms"])
            case "session":
                self.session = db.session(call["ttl_ms"], keyspace=self.keyspace)
                await self.session.open()
                await self.session.put(given["key"], "")
            case "check":
                for held in filter(None, (self.lock, self.session)):
                    held.check()
            case "wait_lost":
                await self.lock.wait_lost()
                self.lock.check()
            case "unlock":
                await self.lock.release()
            case "incr":
                count = await db.incr(**given)
                return {"sum": count.value, "digits": count.text}
            case "execute":
                given |= operations[0]
                result = await getattr(db, given.pop("op"))(**given)
                return shown(
                    {"value": result.text.encode(), "expires_at": result.expires_at} if "by" in given else result
                )
            case "clear":
                return {"deleted": await db.clear(keyspace=self.keyspace)}
            case "history":
                versions = [shown(past) | {"key": call["key"]} async for past in db.history(**given)]
                return {"entries": versions[::-1]}
            case "delete_all":
                async with db.transaction(keyspace=self.keyspace) as tx:
                    async for entry in db.scan(**given):
                        tx.delete(entry.key, if_version=entry.version)
            case "keys" | "scan":
                entries = db.scan(**given, keys_only=call["call"] == "keys")
                return {"entries": [shown(entry) async for entry in entries]}
            case "batch":
                return {"results": [*map(shown, await db.batch(operations, **given))]}
            case "txn":
                reads = [
                    {"key": bytes.fromhex(read["key"]), "version": read["revision"]} for read in call.get("reads", ())
                ]
                reply = await db.call("txn", {"reads": reads, "ops": operations, **given})
                return {"results": [*map(shown, reply["results"])]}
            case "watch":
                values = not call.get("updates_only")
                self.watch = await db.watch(**given, values=values, since=call.get("cursor"))
            case "values":
                told = []
                while not self.watch.is_current:
                    told.append(shown(await anext(self.watch)))
                return {"entries": told}
            case "next":
                return shown(await anext(self.watch))
        return {}


async def main() -> None:
    runner = Runner()
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await runner.answer(json.loads(line))), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
