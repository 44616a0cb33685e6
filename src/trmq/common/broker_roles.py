"""The values of `brokerRole`. They are not in `config`, because the command line reads them before it imports that."""

ROLES = ("ASYNC_MASTER", "SYNC_MASTER", "SLAVE")
