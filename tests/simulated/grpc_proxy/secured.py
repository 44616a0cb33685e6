"""A cluster with users and rights."""

from __future__ import annotations

from contextlib import asynccontextmanager

from simulated.grpc_proxy.rig import running
from trmq import Credentials

INNER = {"innerClientAuthenticationCredentials": '{"accessKey":"inner","secretKey":"inner-secret"}'}
ROOT, ANN = Credentials("inner", "inner-secret"), Credentials("ann", "ann-secret")


@asynccontextmanager
async def guarded(seed, **settings):
    async with running(seed, ROOT, authenticationEnabled=True, authorizationEnabled=True, **INNER, **settings) as rig:
        await rig.admin.access.create_user(ANN.access_key, ANN.secret_key)
        client = rig.client()
        client.sign(ANN)
        yield rig, client
