"""Configuration of a proton connection before any I/O."""

from __future__ import annotations

from links.amqp.engine.binding import Pointer, lib, put_map, put_symbols
from links.amqp.engine.settings import Settings

__all__ = ["configure"]

_MAX_IDLE_MILLISECONDS = 0xFFFFFFFF


def configure(transport: Pointer, connection: Pointer, settings: Settings, *, accepting: bool) -> None:
    """Apply `settings` to proton's transport and connection, and bind the two."""
    if accepting:
        lib.pn_transport_set_server(transport)
    lib.pn_transport_set_max_frame(transport, settings.max_frame)
    lib.pn_transport_set_idle_timeout(transport, min(int(settings.idle_timeout * 1000), _MAX_IDLE_MILLISECONDS))
    if settings.login is not None:
        # Binding copies the credentials, so set them first. proton cannot see trio's TLS layer, so PLAIN works only if
        # insecure mechanisms are allowed.
        sasl = lib.pn_sasl(transport)
        lib.pn_sasl_allowed_mechs(sasl, settings.login.mechanism.encode())
        lib.pn_sasl_set_allow_insecure_mechs(sasl, True)
        if settings.login.mechanism == "PLAIN":
            lib.pn_connection_set_user(connection, settings.login.user.encode())
            lib.pn_connection_set_password(connection, settings.login.password.encode())
    lib.pn_connection_set_container(connection, settings.container.encode())
    if settings.hostname is not None:
        lib.pn_connection_set_hostname(connection, settings.hostname.encode())
    put_map(lib.pn_connection_properties(connection), settings.properties)
    if accepting:
        put_symbols(lib.pn_connection_offered_capabilities(connection), settings.capabilities)
    else:
        put_symbols(lib.pn_connection_desired_capabilities(connection), settings.capabilities)
    lib.pn_transport_bind(transport, connection)
