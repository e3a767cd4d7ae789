"""The requests of `bkv.admin.<verb>`. coordinator/admin/DESIGN.md says what each verb does.

The annotation of a field has the words for its refusal: "<field> must be <description>".
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar, get_args, get_origin

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct, field, structs

from bus_kv.errors import KeyspaceUnknown, MalformedRequest, NodeUnknown, PreconditionFailed, ShardUnknown
from bus_kv.protocol.codec import Count, Id, TimeMs, shaped
from bus_kv.protocol.settings import CLUSTER_SETTINGS, FLAG, KEYSPACE_SETTINGS, LIMITS, Setting, between
from bus_kv.protocol.shard_map import STAGED_PREFIX

KEYSPACE_CHARS_MAX = 56
SHARDS_MAX = 10_000
"""Upper bound of the initial shards of a hash keyspace."""
EPOCHS_AFTER_LOSS = 10_000
"""Epochs that a forced recovery or a restore skips, so that the tokens of locks pass the lost ones (L1)."""
ABOVE_EPOCH_MAX = 2_000_000_000
"""Keyspace numbers come from `last_epoch` too. This leaves over a hundred million of them."""

_CHARS = "letters, digits, '-' and '_'"
_NEW_KEYSPACE = Meta(max_length=KEYSPACE_CHARS_MAX, description=f"1 to {KEYSPACE_CHARS_MAX} {_CHARS}")
_IN_PLAN = Meta(description="as in the plan: see bus-kv recover", extra={"error": PreconditionFailed})

Flag = Annotated[bool, FLAG]
Key = Annotated[bytes, Meta(description="a key, as text or bytes")]
NewId = Annotated[Id, Meta(description=f"1 to 64 {_CHARS}")]
ShardName = Annotated[str, Meta(description="a shard's id; see `bus-kv shards list`", extra={"error": ShardUnknown})]
NodeName = Annotated[str, Meta(description="a node's id; see `bus-kv nodes list`", extra={"error": NodeUnknown})]
KeyspaceName = Annotated[str, Meta(description="a name; see `bus-kv keyspaces list`", extra={"error": KeyspaceUnknown})]


class AdminRequest(Struct):
    """The base of all requests, and the request of the verbs that have no fields."""


class AboutGroup(AdminRequest):
    shard: ShardName
    """The id of the group, or of one of its shards."""


class AboutNode(AdminRequest):
    node: NodeName


class ScrubRequest(AdminRequest):
    begin: Flag = False
    """Whether to begin a scrub. Otherwise the reply only describes the last one."""


class CancelRequest(AboutGroup):
    pass


class TransferRequest(AboutGroup):
    to: NodeName


class MoveRequest(AboutGroup):
    """Moves the shard to `group`, or a replica of its group from one node to another."""

    source: NodeName | None = field(default=None, name="from")
    to: NodeName | None = None
    group: NewId | None = None


class SplitRequest(AdminRequest):
    shard: ShardName
    at: Key | UnsetType = UNSET
    """The first key of the new shard. The default is the middle of the keys or, with `by_load`, of the load."""
    by_load: Flag = False


class MergeRequest(AdminRequest):
    left: ShardName
    right: ShardName


class CreateShardRequest(AdminRequest):
    shard: NewId
    keyspace: KeyspaceName = "default"
    start: Key | None = None
    end: Key | None = None
    group: NewId | None = None


class DeleteShardRequest(AboutGroup):
    force: Flag = False


class SettingsRequest(AdminRequest):
    """An absent setting keeps its value. Null removes a limit."""

    def given(self, names: Iterable[str]) -> dict[str, Any]:
        return {name: value for name in names if (value := getattr(self, name)) is not UNSET}


def _request_for(settings: Mapping[str, tuple[Any, Setting]]) -> type:
    kinds: dict[str, Any] = {name: Annotated[kind, setting.allowed] for name, (kind, setting) in settings.items()}
    fields = [(name, kind | None if name in LIMITS else kind, UNSET) for name, kind in kinds.items()]
    return defstruct("Fields", fields, bases=(SettingsRequest,), kw_only=True)


# mypy cannot see fields that are computed.
if TYPE_CHECKING:
    _KeyspaceSettings = SettingsRequest
    _AllSettings = SettingsRequest
else:
    _KeyspaceSettings = _request_for(KEYSPACE_SETTINGS)
    _AllSettings = _request_for(CLUSTER_SETTINGS | KEYSPACE_SETTINGS)


class ConfigRequest(_AllSettings):
    """Has an optional field for each setting of a keyspace and of the cluster."""

    keyspace: KeyspaceName = "default"


class CreateKeyspaceRequest(_KeyspaceSettings):
    keyspace: Annotated[Id, _NEW_KEYSPACE]
    policy: Annotated[Literal["range", "hash"], Meta(description="range or hash")] = "range"
    split_at: Annotated[list[bytes], Meta(description="a list of keys")] | None = None
    """The bounds between the shards, for policy range."""
    shards: Annotated[int, between(1, SHARDS_MAX)] | UnsetType = UNSET
    """The number of shards, for policy hash."""
    group: NewId | None = None


class StageKeyspaceRequest(CreateKeyspaceRequest, kw_only=True):
    name: Annotated[Id, Meta(description=f"{STAGED_PREFIX} followed by random letters or digits")]
    """The temporary name. `keyspace` is the final one."""
    above_epoch: Annotated[int, Meta(ge=0, description=f"a whole number from 0 to {ABOVE_EPOCH_MAX}")] = 0


class RenameStagedRequest(AdminRequest):
    keyspaces: Annotated[list[str], Meta(min_length=1, description="a list of the names of staged keyspaces")]
    replace: Annotated[bool | list[str], Meta(description="true, false or a list of keyspaces")] = False


class DeleteKeyspaceRequest(AdminRequest):
    keyspace: KeyspaceName = "default"
    force: Flag = False


class RebalanceRequest(AdminRequest):
    dry_run: Flag = False


class RecoverRequest(AdminRequest):
    """Asks for a plan. With the `plan` and `lost` of the reply, it executes that plan."""

    plan: Annotated[str, _IN_PLAN] | UnsetType = UNSET
    lost: Annotated[list[str], _IN_PLAN] | UnsetType = UNSET


class FailoversRequest(AdminRequest):
    shard: ShardName | UnsetType = UNSET


class OperationsRequest(AdminRequest):
    id: Annotated[str, Meta(description="the id of an operation; see `bus-kv operations list`")] | None = None


BackedUp = tuple[Id, Count, TimeMs]
"""A keyspace, its identity, and the time of a backup's cut."""


class BackupsRequest(AdminRequest):
    completed: Annotated[list[BackedUp], Meta(description="a list of [keyspace, identity, time in ms]")] = []


class UpgradeRequest(AdminRequest):
    finish: Flag = False


R = TypeVar("R", bound=AdminRequest)


def admin_request(verb: str, shape: type[R], fields: Mapping[str, object]) -> R:
    """Check the fields of a decoded body. Raises a BusKVError that names the wrong field."""
    known = {each.encode_name: each for each in structs.fields(shape)}
    if unknown := sorted(fields.keys() - known.keys()):
        names = ", ".join(sorted(known)) or "none"
        raise MalformedRequest(f"{verb} has no field {unknown[0]!r}; its fields are: {names}")
    values = {}
    for name, each in known.items():
        if name in fields or each.required:
            value = _keys_as_bytes(fields[name]) if name in ("at", "split_at") else fields.get(name)
            try:
                values[each.name] = shaped(value, each.type)
            except MalformedRequest:
                rule = get_args(each.type if get_origin(each.type) is Annotated else get_args(each.type)[0])[-1]
                error = (rule.extra or {}).get("error", MalformedRequest)
                raise error(f"{name} must be {rule.description}") from None
    return shape(**values)


def _keys_as_bytes(value: object) -> object:
    """Encode keys that were given as text. `decode_body` does that only for `BYTE_FIELDS`."""
    if isinstance(value, list):
        return [*map(_keys_as_bytes, value)]
    return value.encode() if isinstance(value, str) else value
