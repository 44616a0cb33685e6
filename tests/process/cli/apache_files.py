"""A configuration file as Apache's users have it."""

from __future__ import annotations

APACHE_BROKER = """\
# Licensed to the Apache Software Foundation (ASF) under one or more
# contributor license agreements.

brokerClusterName = DefaultCluster
brokerName = broker-a
brokerId = 0
deleteWhen = 04
fileReservedTime = 48
brokerRole = ASYNC_MASTER
flushDiskType = ASYNC_FLUSH
"""
"""The assignments of conf/broker.conf in Apache's distribution."""
