"""`Admission`: the checks that a request passes before it stores a message, and what its answer waits for if it stores none."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from trmq.broker.base.commit.ack_service import AckService
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.tables.topics import TopicTable
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import StoreService
from trmq.log.base.retention import may_resend
from trmq.message import RETRY_PREFIX, UNIT, UNIT_SUBSCRIPTION, WRITE
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import GroupFile
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.hand_over import MayNeedMaster, NeedsMaster
from trmq.wire.headers.send import SendMessage
from trmq.wire.names import check_topic

FREEING_S = 60.0
"""Nacks pass again if a full disk's oldest retries have not been delivered for this long, because the others are not due."""


@attrs.frozen
class Admission:
    """The checks before a message is stored. One per round."""

    _config: Callable[[], BrokerConfig]
    _topics: TopicTable
    not_sendable: frozenset[str]
    _service: StoreService
    _replication: Replication
    _acks: AckService
    _failover: Failover | None
    _group_file: GroupFile

    def any_queue(self, count: int) -> int:
        """The queue for a message whose request names none."""
        return self._service.host.random.randrange(max(1, count))

    def topic_for(self, header: SendMessage) -> TopicConfig:
        """The topic a message may be sent to, created if need be. Raises the refusal (16, 17, 29) otherwise."""
        topic = header.topic
        old_routes = self._topics.old_routes
        if not self._config().broker_permission & WRITE and not old_routes.lead_to_broker(self._topics.get(topic)):
            remark = f"the broker[{self._config().broker_ip1}] sending message is forbidden: brokerPermission lacks write"
            raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
        complaint = check_topic(topic)
        if complaint is not None:
            raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
        if topic in self.not_sendable:
            raise RemoteProtocolError(f"Sending message to topic[{topic}] is forbidden.", ResponseCode.NO_PERMISSION)
        config = self._topics.get(topic)
        if config is None:
            flag = 0
            if header.unit_mode:
                flag = UNIT_SUBSCRIPTION if topic.startswith(RETRY_PREFIX) else UNIT
            config = self._topics.create_for_send(topic, header.default_topic, header.default_topic_queue_nums, flag)
        if config is None:
            raise RemoteProtocolError(f"topic[{topic}] not exist, apply first please!", ResponseCode.TOPIC_NOT_EXIST)
        if not config.perm & WRITE and not old_routes.lead_to_topic(topic):
            raise RemoteProtocolError(f"the topic[{topic}] sending message is forbidden", ResponseCode.NO_PERMISSION)
        return config

    def check_replicas(self) -> None:
        """Refuse a send before it is stored, if too few replicas are in sync or an elected master gives up its role."""
        try:
            self._replication.check()
        except RemoteProtocolError as error:
            rule = None if self._failover is None else self._failover.serving.rule
            # A plain refusal would fail the send. `NeedsMaster` tells the client to wait for the successor and to send there.
            gives_up_role = rule is not None and (rule.over or rule.transferring)
            if gives_up_role:
                raise NeedsMaster(str(error), error.response_code) from None
            if rule is not None and rule.is_cut_off:
                raise MayNeedMaster(str(error), error.response_code) from None
            raise

    def check_slave_for_retry(self) -> None:
        """Refuse the copy of a failed message at a SYNC_MASTER whose slaves are all away. Its consumer then keeps the message.

        The consumer would commit past the message, also at a slave that is promoted without the copy. A master that has never had a
        slave goes on alone, and so does one that has had none since an operator promoted it.
        """
        replication = self._replication
        is_alone = self._failover is None and not replication.replicas.connected and replication.policy.size() > 1
        if is_alone and self._group_file.known.slaves and not self._group_file.known.goes_on_alone:
            remark = (
                "the failed message is not taken back, because this SYNC_MASTER has no slave now, and a promotion would lose it: keep the "
                "message; start a slave, or, if none will return, run `trmq ha promote` with this broker's address"
            )
            raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)

    def check_room_for_retry(self) -> None:
        """Refuse the copy of a failed message while retries fill the disk. Its consumer then keeps the message.

        The broker is delivering the oldest retries to free their file. If each of them came back, the disk would fill up completely.
        """
        store = self._service.store
        if store.deliver_below and trio.current_time() < store.delivered_oldest_at + FREEING_S:
            remark = "the failed message is not taken back now, because waiting retries fill the disk: keep the message, and try again"
            raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)

    def check_room_for_resend(self) -> None:
        """Refuse the resend of a dead letter before it would stop the slaves."""
        store = self._service.store
        if not store.writable and not may_resend(store.config, store.disk.usage(store.config.commit_log_path)):
            remark = "the disk is too full for further resent messages: let the group finish the earlier ones, or free some space"
            raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)

    def wait_for_index(self) -> None:
        """Raises `WouldBlock` while the key index lags, or a sender of many keys could fill the memory. Call it before the append."""
        if self._service.store.keys_behind:
            raise WouldBlock(self._service.keys_indexed)

    def cover_log(self) -> int:
        """Return the log's end, as the offset for which an answer must wait if it confirms records of an earlier request.

        It also tells the `AckService`, so that `AckService.answered` waits for this answer too, even if it is given a lower offset.
        """
        end = self._acks.repeats_end = self._service.store.log.next_phy
        return end
