"""Connection options for NATS: addresses, credentials and TLS.

An option has the same name in each source: `--tls-ca` as a flag, `BUS_KV_TLS_CA` in the environment, `tls_ca` in the
file. That is also the order of precedence. The first source that names a credential (`creds`, `nkey`, or `user` and
`password`) selects the method, so `--user` works in a shell that exports `BUS_KV_CREDS`.
"""

import base64
import re
import ssl
import tomllib
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn, Self
from urllib.parse import urlsplit

OPTIONS = {
    "nats": "NATS servers, comma-separated URLs (default nats://127.0.0.1:4222)",
    "root": "first token(s) of every subject (default bkv)",
    "creds": "credentials file (JWT and seed)",
    "nkey": "file with an nkey seed",
    "user": "user name",
    "password": "password; prefer the variable BUS_KV_PASSWORD",
    "tls_ca": "certificate authority to trust (PEM)",
    "tls_cert": "client certificate (PEM)",
    "tls_key": "key of the client certificate (PEM)",
    "tls_hostname": "name expected in the server's certificate (default: its address)",
    "js_domain": "JetStream domain of the map's bucket",
    "inbox_prefix": "prefix of reply subjects (default _INBOX)",
}
"""The connection options and their help texts."""
SERVER_OPTIONS = ("machine", "memory_mb", "metrics_port", "zone")
"""Additional options of server processes, read from the same sources."""
_PATHS = ("creds", "nkey", "tls_ca", "tls_cert", "tls_key")
_METHODS = (frozenset({"creds"}), frozenset({"nkey"}), frozenset({"user", "password"}))
_CREDENTIALS = frozenset().union(*_METHODS)
_PORT_DEFAULT = 4222

_TOKENS = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")
_TOKENS_CHARS_MAX = 128
_USER_JWT = re.compile(r"BEGIN NATS USER JWT-+\s+([\w-]+\.[\w-]+\.[\w-]+)\s")
_USER_SEED = re.compile(r"\bSU[A-Z2-7]{56}\b")


class ConnectionConfigError(ValueError):
    """Invalid options. The one-line message says what to change."""


@dataclass(frozen=True, slots=True)
class ConnectOptions:
    """Validated options for connecting to NATS. Raises ConnectionConfigError. Only `nats_kwargs` opens files.

    `servers` are URLs (`nats://host:port` or `tls://host:port`); scheme and port are optional. `root` may contain
    dots. `nkey` is a file with a user seed. `name` labels the connection in the server's monitoring; only code sets
    it.
    """

    servers: tuple[str, ...] = (f"nats://127.0.0.1:{_PORT_DEFAULT}",)
    root: str = "bkv"
    creds: Path | None = None
    nkey: Path | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_hostname: str | None = None
    js_domain: str | None = None
    inbox_prefix: str = "_INBOX"
    name: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "servers", tuple(_server_url(text) for text in self.servers))
        if not self.servers:
            raise ConnectionConfigError("nats: the list of servers is empty: give at least one URL")
        _check_tokens("root", self.root)
        _check_tokens("inbox_prefix", self.inbox_prefix)
        if f"{self.inbox_prefix}.".startswith(f"{self.root}."):
            raise ConnectionConfigError(
                f"inbox_prefix: replies cannot go to {self.inbox_prefix}, which is under the root "
                f"{self.root}: choose another"
            )
        if self.js_domain is not None:
            _check_tokens("js_domain", self.js_domain)
        methods = [name for name in ("creds", "nkey", "user") if getattr(self, name) is not None]
        if len(methods) > 1:
            raise ConnectionConfigError(f"{' and '.join(methods)} cannot be combined: use one of creds, nkey or user")
        if self.password is not None and methods and methods != ["user"]:
            raise ConnectionConfigError(f"{methods[0]} and password cannot be combined: a password requires user")
        for pair in (("user", "password"), ("tls_cert", "tls_key")):
            for present, missing in (pair, pair[::-1]):
                if getattr(self, present) is not None and getattr(self, missing) is None:
                    raise ConnectionConfigError(f"{present} is given without {missing}: give both")

    @classmethod
    def load(cls, *, config: Path | None, env: Mapping[str, str], flags: Mapping[str, object]) -> Self:
        """Merge flags, `BUS_KV_*` variables, the file and the defaults. Raises ConnectionConfigError.

        `config` is the TOML file (default: `BUS_KV_CONFIG`); paths in it are relative to its folder. A flag that is
        None and an empty variable count as unset. `nats` is a list or comma-separated text.
        """
        given = {name: value for name, value in flags.items() if value is not None}
        _check_known(given, "flags", OPTIONS)
        given = _merge(given, _given_env(env, OPTIONS), _given_file(config, env))
        values: dict[str, Any] = {name: _value(name, given[name]) for name in OPTIONS if name in given}
        if "nats" in values:
            values["servers"] = values.pop("nats")
        return cls(**values)

    @property
    def addresses(self) -> str:
        """The servers as `host:port, host:port`, without passwords, for use in messages."""
        return ", ".join(urlsplit(url).netloc.rpartition("@")[2] for url in self.servers)

    @property
    def user_label(self) -> str:
        """A description of the user for error messages."""
        url = urlsplit(self.servers[0])
        name = self.user or (url.username if url.password else None)  # a lone name is a secret
        file = self.creds or self.nkey
        return f"user {name}" if name else f"the user of {file}" if file else "this user"

    @property
    def js_api(self) -> str:
        """The prefix of JetStream's subjects."""
        return f"$JS.{self.js_domain}.API" if self.js_domain else "$JS.API"

    def bucket_subject(self, bucket: str, key: str) -> str:
        """Return the subject that writes a key. `$KV.…` alone does not cross a leaf node into another domain."""
        return f"{self.js_api}.$KV.{bucket}.{key}" if self.js_domain else f"$KV.{bucket}.{key}"

    @property
    def uses_tls(self) -> bool:
        """Whether the connection must be encrypted: a `tls_*` option or a tls:// URL says so."""
        named = (self.tls_ca, self.tls_cert, self.tls_key, self.tls_hostname)
        return any(named) or any(url.startswith("tls://") for url in self.servers)

    def nats_kwargs(self) -> dict[str, Any]:
        """Return the keyword arguments for `nats.connect`. Raises ConnectionConfigError.

        This opens every file, so that a bad one fails here and not in an endless reconnect loop.
        """
        kwargs: dict[str, Any] = {"servers": list(self.servers), "inbox_prefix": self.inbox_prefix.encode()}
        if self.name is not None:
            kwargs["name"] = self.name
        if self.uses_tls:
            kwargs["tls"] = self._ssl_context()
        if self.tls_hostname is not None:
            kwargs["tls_hostname"] = self.tls_hostname
        if self.creds is not None:
            kwargs |= _creds_kwargs(self.creds)
        elif self.nkey is not None:
            kwargs["nkeys_seed_str"] = _read_seed("nkey", self.nkey)
        elif self.user is not None:
            kwargs |= {"user": self.user, "password": self.password}
        return kwargs

    def argv(self) -> list[str]:
        """Return the flags that, together with `env`, pass these options to a child process."""
        public = {name: text for name, text in self._texts().items() if text and name not in self._secrets()}
        return [f"--{name.replace('_', '-')}={text}" for name, text in public.items()]

    def env(self) -> dict[str, str]:
        """Return the variables for a child process: the secrets, which `ps` must not show.

        All other options are set to empty, so that the child inherits none.
        """
        texts, secrets = self._texts(), self._secrets()
        shown = {name: text if name in secrets else "" for name, text in texts.items()}
        nothing = dict.fromkeys([*map(_variable, SERVER_OPTIONS), "BUS_KV_CONFIG"], "")
        return {_variable(name): text for name, text in shown.items()} | nothing

    def _texts(self) -> dict[str, str]:
        values = {name: getattr(self, name) for name in OPTIONS if name != "nats"}
        texts = {name: "" if value is None else str(value) for name, value in values.items()}
        return {"nats": ",".join(self.servers)} | texts

    def _secrets(self) -> frozenset[str]:
        in_url = any("@" in url for url in self.servers)
        return frozenset({"password", "nats"} if in_url else {"password"})

    def _ssl_context(self) -> ssl.SSLContext:
        ca, cert, key = self.tls_ca, self.tls_cert, self.tls_key

        def refuse_encrypted() -> NoReturn:
            # Otherwise OpenSSL prompts for the passphrase on the terminal.
            raise ConnectionConfigError(f"tls_key: {key} is encrypted: remove its passphrase")

        for name, path in (("tls_ca", ca), ("tls_cert", cert), ("tls_key", key)):
            if path is not None:
                _read_text(name, path)  # OpenSSL's own error does not name the file
        try:
            context = ssl.create_default_context(cafile=ca)
        except ssl.SSLError:
            raise ConnectionConfigError(f"tls_ca: {ca} holds no certificate in PEM form") from None
        try:
            if cert is not None:
                context.load_cert_chain(cert, key, password=refuse_encrypted)
        except ssl.SSLError as cause:
            raise ConnectionConfigError(
                f"tls_cert: {cert} and tls_key: {key} are not a matching PEM pair: {cause.reason}"
            ) from None
        return context


def server_option(name: str, *, config: Path | None, env: Mapping[str, str], flag: object) -> object:
    """Return one of SERVER_OPTIONS, or None if it is unset. The precedence is that of `ConnectOptions.load`."""
    flags = {} if flag is None else {name: flag}
    return _merge(flags, _given_env(env, SERVER_OPTIONS), _given_file(config, env)).get(name)


def _given_env(env: Mapping[str, str], names: Collection[str]) -> dict[str, object]:
    return {name: env[_variable(name)] for name in names if env.get(_variable(name))}


def _variable(option: str) -> str:
    return "BUS_KV_" + option.upper()


def _given_file(config: Path | None, env: Mapping[str, str]) -> dict[str, object]:
    if config is None and env.get("BUS_KV_CONFIG"):
        config = Path(env["BUS_KV_CONFIG"]).expanduser()
    if config is None:
        return {}
    try:
        document: dict[str, object] = tomllib.loads(_read_text("config", config))
    except tomllib.TOMLDecodeError as cause:
        raise ConnectionConfigError(f"config: {config} is not TOML: {cause}") from None
    table = document.pop("connection", {})
    if not isinstance(table, dict):
        raise ConnectionConfigError(f"config: {config}: connection must be a table")
    given = document | table
    _check_known(given, str(config), (*OPTIONS, *SERVER_OPTIONS))
    for name in given.keys() & set(_PATHS):
        given[name] = config.parent / _path(name, given[name])
    return given


def _check_known(given: Mapping[str, object], source: str, names: Collection[str]) -> None:
    for name in given:
        if name not in names:
            known = ", ".join(names)
            raise ConnectionConfigError(f"{source}: unknown option {name!r}; the options are {known}")


def _merge(*sources: dict[str, object]) -> dict[str, object]:
    """Take each option from the first source that sets it."""
    merged: dict[str, object] = {}
    accepted: frozenset[str] = frozenset()
    for given in sources:
        named = (method for method in _METHODS if not method.isdisjoint(given))
        accepted = accepted or frozenset().union(*named)
        for name, value in given.items():
            if name not in _CREDENTIALS or name in accepted:
                merged.setdefault(name, value)
    return merged


def _value(name: str, value: object) -> object:
    if name == "nats":
        urls = value.split(",") if isinstance(value, str) else value
        if not isinstance(urls, list | tuple) or not all(isinstance(url, str) for url in urls):
            raise ConnectionConfigError(f"nats: must be a URL or a list of URLs, not {value!r}")
        return tuple(url.strip() for url in urls if url.strip())
    if name in _PATHS:
        return _path(name, value)
    if not isinstance(value, str) or not value:
        raise ConnectionConfigError(f"{name}: must be non-empty text")
    return value


def _path(name: str, value: object) -> Path:
    if not isinstance(value, str | Path) or not str(value):
        raise ConnectionConfigError(f"{name}: must be the path of a file, not {value!r}")
    return Path(value).expanduser()


def _server_url(text: str) -> str:
    """Return the URL with its scheme and port filled in. It may name a user, but no path or query."""
    with suppress(ValueError):
        url = urlsplit(text if "://" in text else "nats://" + text)
        extra = url.path.strip("/") or url.query or url.fragment
        is_host = url.hostname and url.port != 0 and not re.search(r"[\s,]|:$", url.netloc)
        if url.scheme in ("nats", "tls") and is_host and not extra:
            return f"{url.scheme}://{url.netloc}" + ("" if url.port else f":{_PORT_DEFAULT}")
    shown = text.rpartition("@")[2]  # omit a password
    raise ConnectionConfigError(f"nats: {shown!r} is not a server address: write nats://host:4222 or tls://host:4222")


def _check_tokens(name: str, text: str) -> None:
    if not _TOKENS.fullmatch(text) or len(text) > _TOKENS_CHARS_MAX:
        raise ConnectionConfigError(
            f"{name}: {text!r} must be tokens of letters, digits, _ and - separated by dots, "
            f"{_TOKENS_CHARS_MAX} characters at most"
        )


def _read_text(name: str, path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError:
        raise ConnectionConfigError(f"{name}: there is no file {path}") from None
    except OSError as cause:
        raise ConnectionConfigError(f"{name}: cannot read {path}: {cause.strerror}") from None
    except UnicodeDecodeError:
        raise ConnectionConfigError(f"{name}: {path} is not a text file") from None


def _read_seed(name: str, path: Path) -> str:
    seed = _USER_SEED.search(_read_text(name, path))
    if seed is None:
        raise ConnectionConfigError(f"{name}: {path} holds no user seed (SU… and 56 characters)")
    return seed.group()


def _read_jwt(path: Path) -> str:
    jwt = _USER_JWT.search(_read_text("creds", path))
    if jwt is None:
        raise ConnectionConfigError(f"creds: {path} holds no NATS user JWT")
    return jwt.group(1)


def _creds_kwargs(path: Path) -> dict[str, Callable[..., bytes]]:
    """Return callbacks that reread the file on every connect, so that renewed credentials take effect.

    nats-py's reader hangs on a file without a JWT. Its reconnect loop survives only NATS errors and OSError, so a
    half-written file must raise OSError.
    """

    def jwt() -> bytes:
        return _retriable(lambda: _read_jwt(path)).encode()

    def signature(nonce: str) -> bytes:
        # Imported late because it loads a cryptography library.
        import nkeys  # type: ignore[import-untyped, unused-ignore]

        seed = _retriable(lambda: _read_seed("creds", path))
        return base64.b64encode(nkeys.from_seed(bytearray(seed, "ascii")).sign(nonce.encode()))

    _read_jwt(path)
    _read_seed("creds", path)
    return {"user_jwt_cb": jwt, "signature_cb": signature}


def _retriable(read: Callable[[], str]) -> str:
    try:
        return read()
    except ConnectionConfigError as cause:
        raise OSError(str(cause)) from cause
