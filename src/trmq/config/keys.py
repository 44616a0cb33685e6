"""The keys of Apache RocketMQ 5.5.1 that trmq does not use. There are two kinds.

* The keys in `UNSUPPORTED` change a broker's guarantees: safety, stored data or permissions. Ignoring them would mislead the operator, so
  only harmless values are accepted. A few of them only warn.
* All other keys tune parts that trmq does not have (thread pools, buffers, mmap), or belong to a feature that a key in `UNSUPPORTED`
  switches on. They are ignored, and listed once at the start.

Source: the setters and fields of BrokerConfig, MessageStoreConfig, NettyServerConfig, NettyClientConfig, AuthConfig, NamesrvConfig,
ControllerConfig and JraftConfig of 5.5.1.
"""

from __future__ import annotations

from typing import NamedTuple


class UnsupportedKey(NamedTuple):
    """The rule for one of Apache's keys that can ask for a behaviour that trmq does not have."""

    harmless: tuple[str, ...]
    """The accepted values, in lower case. Apache's default is one of them, unless it is unsafe."""
    why: str
    """The end of the message about any other value: the reason, or what to do instead."""
    warns: bool = False
    """Another value gets a warning and no error, because it endangers neither data nor access."""


def _own_class(name: str) -> UnsupportedKey:
    """The rule for a key that names a Java class of access control. Only Apache's own class `name` is accepted, or an empty value."""
    return UnsupportedKey(
        ("", f"org.apache.rocketmq.auth.{name}".lower()), "plug-ins for access control are Java classes: remove this setting"
    )


UNSUPPORTED: dict[str, UnsupportedKey] = {
    "enableSlaveActingMaster": UnsupportedKey(("false",), "use enableControllerMode or enableDLegerCommitLog for failover; leave it false"),
    "enableRemoteEscape": UnsupportedKey(("false",), "use enableControllerMode or enableDLegerCommitLog for failover; leave it false"),
    "controllerType": UnsupportedKey(("dledger",), "list the controllers in controllerDLegerPeers, and leave controllerType out"),
    "duplicationEnable": UnsupportedKey(("false",), "only brokerRole controls replication; leave it false"),
    "isBrokerContainer": UnsupportedKey(("false",), "run one process per broker instead of a container"),
    "brokerConfigPaths": UnsupportedKey(("",), "run one process per broker instead of a container"),
    "isInBrokerContainer": UnsupportedKey(("false",), "run one process per broker instead of a container"),
    "inBrokerContainer": UnsupportedKey(("false",), "run one process per broker instead of a container"),
    "aclEnable": UnsupportedKey(
        ("false",), "trmq has no ACL 1.0, so the broker would accept every client: set authenticationEnabled and authorizationEnabled"
    ),
    "migrateAuthFromV1Enabled": UnsupportedKey(("false",), "plain_acl.yml is not read: turn it into users with `trmq user convert`"),
    "authenticationProvider": _own_class("authentication.provider.DefaultAuthenticationProvider"),
    "authenticationMetadataProvider": _own_class("authentication.provider.LocalAuthenticationMetadataProvider"),
    "authorizationProvider": _own_class("authorization.provider.DefaultAuthorizationProvider"),
    "authorizationMetadataProvider": _own_class("authorization.provider.LocalAuthorizationMetadataProvider"),
    "tls.test.mode.enable": UnsupportedKey(
        ("false",), "trmq does not generate a test certificate; set it to false, and set tls.server.certPath", warns=True
    ),
    "strictSubscriptions": UnsupportedKey(
        ("false",), "remove it, because messages now wait for the consumer that wants them, and no consumer is refused", warns=True
    ),
    "socksProxyConfig": UnsupportedKey(("", "{}"), "connections are made directly"),
    "storeType": UnsupportedKey(("default",), "trmq supports only Apache's default storage format, without RocksDB"),
    "configManagerVersion": UnsupportedKey(("v1",), "trmq supports only Apache's default storage format, without RocksDB"),
    "useSingleRocksDBForAllConfigs": UnsupportedKey(("false",), "trmq supports only Apache's default storage format, without RocksDB"),
    "rocksdbCQDoubleWriteEnable": UnsupportedKey(("false",), "trmq supports only Apache's default storage format, without RocksDB"),
    "timerRocksDBEnable": UnsupportedKey(("false",), "trmq supports only Apache's default storage format, without RocksDB"),
    "timerStopEnqueue": UnsupportedKey(("false",), "scheduled messages are always delivered"),
    "timerStopDequeue": UnsupportedKey(("false",), "scheduled messages are always delivered"),
    "transRocksDBEnable": UnsupportedKey(("false",), "trmq supports only Apache's default storage format, without RocksDB"),
    "indexRocksDBEnable": UnsupportedKey(("false",), "trmq supports only Apache's default storage format, without RocksDB"),
    "transientStorePoolEnable": UnsupportedKey(("false",), "a crash of the process would lose acknowledged messages"),
    "readOnlyCommitLogStorePaths": UnsupportedKey(("", "null"), "the commit log is kept in one directory"),
    "messageStorePlugIn": UnsupportedKey(("",), "store plug-ins are Java classes"),
    "enableConsumeQueueExt": UnsupportedKey(("false",), "extended consume-queue units are not written"),
    "enableLmqQuota": UnsupportedKey(("false",), "the number of lite topics has no limit"),
    "enableBatchPush": UnsupportedKey(("false",), "it is a setting of Apache's DLedger, which trmq does not have"),
    "readUnCommitted": UnsupportedKey(("false",), "consumers read confirmed messages only"),
    "enabledAppendPropCRC": UnsupportedKey(("false",), "the checksum property is not written"),
    "forceVerifyPropCRC": UnsupportedKey(("false",), "the checksum property is not verified"),
    "maxTopicLength": UnsupportedKey(("127",), "topic names have at most 127 bytes"),
    "indexFileWriteEnable": UnsupportedKey(("true",), "use messageIndexEnable=false to switch off the key index"),
    "indexFileReadEnable": UnsupportedKey(("true",), "use messageIndexEnable=false to switch off the key index"),
    "rejectPullConsumerEnable": UnsupportedKey(("false",), "pull consumers are always served"),
    "litePullMessageEnable": UnsupportedKey(("true",), "lite pull consumers are always served"),
    "disableConsumeIfConsumerReadSlowly": UnsupportedKey(("false",), "slow consumers are always served"),
    "useStaticSubscription": UnsupportedKey(("false",), "subscriptions come from the clients' heartbeats"),
    "startAcceptSendRequestTimeStamp": UnsupportedKey(("0",), "sends are accepted from the start"),
    "validateSystemTopicWhenUpdateTopic": UnsupportedKey(("true",), "system topics are always protected"),
    "useServerSideResetOffset": UnsupportedKey(("true",), "offsets are reset in the broker"),
    "fetchNameSrvAddrByDnsLookup": UnsupportedKey(("false",), "list the name servers in namesrvAddr"),
    "fetchNamesrvAddrByAddressServer": UnsupportedKey(("false",), "list the name servers in namesrvAddr"),
    "clusterTest": UnsupportedKey(("false",), "the name server answers from its own metadata only"),
}
TUNING = frozenset({"transientStorePoolEnable", "enableConsumeQueueExt", "enableBatchPush"})
"""The keys of `UNSUPPORTED` that only make Apache's broker faster. Under Apache's start scripts, they are ignored with any value."""

_SERVER = """
    enableShutdownGracefully serverAsyncSemaphoreValue serverCallbackExecutorThreads serverNettyWorkerGroupEnable
    serverOnewaySemaphoreValue serverPooledByteBufAllocatorEnable serverSelectorThreads serverSocketBacklog serverSocketRcvBufSize
    serverSocketSndBufSize serverWorkerThreads shutdownWaitTimeSeconds useEpollNativeSelector writeBufferHighWaterMark
    writeBufferLowWaterMark
"""
_CLIENT = """
    channelNotActiveInterval clientAsyncSemaphoreValue clientCallbackExecutorThreads clientChannelMaxIdleTimeSeconds
    clientCloseSocketIfTimeout clientOnewaySemaphoreValue clientPooledByteBufAllocatorEnable clientSocketRcvBufSize clientSocketSndBufSize
    clientWorkerThreads connectTimeoutMillis disableCallbackExecutor disableNettyWorkerGroup enableReconnectForGoAway
    isScanAvailableNameSrv maxReconnectIntervalTimeSeconds scanAvailableNameSrv
"""
_BROKER = """
    combineCQUseRocksdbForLmq enableLitePopLog enableMultiDispatch liteEventCheckInterval liteEventFullDispatchDelayTime
    liteEventFullDispatchDelayTimeForWildcardGroup liteLagCountMetricsEnable liteLagLatencyCollectEnable liteLagLatencyMetricsEnable
    liteLagLatencyTopK liteSubscriptionCheckInterval liteTtlCheckInterval maxClientEventCount
    accountStatsEnable accountStatsPrintZeroValues ackMessageThreadPoolNums ackThreadPoolQueueCapacity adminBrokerThreadPoolNums
    adminBrokerThreadPoolQueueCapacity appendAckAsync appendCkAsync asyncSendEnable autoDeleteUnusedStats
    broadcastOffsetExpireMaxSecond broadcastOffsetExpireSecond brokerConfigPath brokerFastFailureEnable
    brokerNotActiveTimeoutMillis cgColdReadThreshold checkSyncStateSetPeriod cleanOfflineBrokerInterval
    clearRetryTopicWhenDeleteTopic clientManageThreadPoolNums clientManagerThreadPoolQueueCapacity coldCtrStrategyEnable commercialBaseCount
    commercialSizePerMsg compatibleWithOldNameSrv compressedRegister consumerFallbehindThreshold consumerManageThreadPoolNums
    consumerManagerThreadPoolQueueCapacity consumerOffsetUpdateVersionStep
    delayOffsetUpdateVersionStep enableBroadcastOffsetStore enableCalcFilterBitMap enableConnectionMetrics
    enableCreateSysGroup enableDetailStat enableFastChannelEventProcess enableLagAndDlqMetrics enableLmqStats enableMessageStoreMetrics
    enableNetWorkFlowControl enableNotifyAfterPopOrderLockRelease enableNotifyBeforePopCalculateLag enablePopBatchAck
    enablePopBufferMerge enablePopLog enablePopMetrics enableRegisterProducer enableRemotingMetrics
    enableRequestMetrics enableRetryTopicV2 enableSingleTopicRegister enableSkipLongAwaitingAck enableSplitMetadata enableSplitRegistration
    enableStatsMetrics enableTransactionMetrics endTransactionPoolQueueCapacity endTransactionThreadPoolNums estimateAccumulation
    expectConsumerNumUseFilter fetchControllerAddrByDnsLookup fetchNamesrvAddrInterval filterDataCleanTimeSpan filterSupportRetry
    flushConsumerOffsetHistoryInterval forceRegister forwardTimeout globalColdReadThreshold heartbeatThreadPoolNums
    heartbeatThreadPoolQueueCapacity highSpeedMode initPopOffsetByCheckMsgInMem isolateLogEnable litePullMessageThreadPoolNums
    litePullThreadPoolQueueCapacity loadBalancePollNameServerInterval loadBalanceProcessorThreadPoolNums loadBalanceThreadPoolQueueCapacity
    lockInStrictMode maxErrorRateOfBloomFilter maxPopPollingSize maxStatsIdleTimeInMinutes metricLoggingExporterIntervalInMills
    metricsInDelta
    popCkMaxBufferSize popCkOffsetMaxQueueSize popCkStayBufferTime popCkStayBufferTimeOut popConsumerFSServiceInit
    popConsumerKVServiceEnable popConsumerKVServiceInit popConsumerKVServiceLog popFromRetryProbability popFromRetryProbabilityForPriority
    popLongPollingForceNotifyInterval popPollingMapExpireTimeSeconds popPollingMapSize popPollingSize
    popResponseReturnActualRetryTopic popReviveConcurrency popReviveMaxAttemptTimes popReviveMaxReturnSizePerRead printChannelGroups
    printChannelGroupsMinNum processReplyMessageThreadPoolNums pullMessageThreadPoolNums pullThreadPoolQueueCapacity
    putMessageFutureThreadPoolNums putThreadPoolQueueCapacity queryMessageThreadPoolNums queryThreadPoolQueueCapacity
    realTimeNotifyConsumerChange recoverConcurrently recoverThreadPoolNums replyThreadPoolQueueCapacity
    retrieveMessageFromPopRetryTopicV1 reviveAckWaitMs reviveInterval reviveMaxSlow reviveQueueNum reviveScanTime rocketmqHome
    sendHeartbeatTimeoutMillis sendMessageThreadPoolNums sendThreadPoolQueueCapacity serverLoadBalancerEnable skipPreOnline
    skipWhenCKRePutReachMaxTimes splitMetadataSize splitRegistrationSize subscriptionExpiredTimeout
    syncBrokerMemberGroupPeriod syncControllerMetadataPeriod
    transactionMetricFlushInterval transactionOpBatchInterval transactionOpMsgMaxSize transferMsgByHeap
    updateNameServerAddrPeriod usePIDColdCtrStrategy useSeparateRetryQueue waitTimeMillsInAckQueue waitTimeMillsInAdminBrokerQueue
    waitTimeMillsInHeartbeatQueue waitTimeMillsInLitePullQueue waitTimeMillsInPullQueue waitTimeMillsInSendQueue
    waitTimeMillsInTransactionQueue maxMessageFilterNumForNotification metricsExportBatchMaxDataPoints persistConsumerOffsetIncrementally
    popReviveSkipIfGroupAbsent transactionCheckRocksdbCoreThreads transactionCheckRocksdbMaxThreads transactionCheckRocksdbQueueCapacity
    useMessageFilterForNotification batchDeleteSubscriptionGroupMaxRate batchDeleteTopicMaxRate liteEventCapacityCacheTtlMs
    metricsExportBatchMaxConcurrent metricsExportBatchSplitEnabled metricsExportOtelMemoryMode popOrderLockTimerTickMs
    popOrderLockTimerTicksPerWheel
"""
_STORE = """
    accessMessageInMemoryHotRatio autoMessageVersionOnTopicLen
    batchDispatchRequestThreadPoolNums bitMapLengthConsumeQueueExt bottomMostCompressionTypeForConsumeQueueStore checkCRCOnRecover
    cleanRocksDBDirtyCQIntervalMin cleanSwapedMapInterval coldDataFlowControlEnable coldDataScanEnable combineAssignOffsetCQType
    combineCQEnableCheckSelf combineCQLoadingCQTypes combineCQMaxExtraSearchCommitLogFiles combineCQPreferCQType commitCommitLogLeastPages
    commitCommitLogThoroughInterval commitIntervalCommitLog commitLogForceSwapMapInterval commitLogRecoverMaxNum commitLogSwapMapInterval
    commitLogSwapMapReserveFileNum compactionCqMappedFileSize compactionMappedFileSize compactionScheduleInternal compactionThreadNum
    correctLogicMinOffsetForceInterval correctLogicMinOffsetSleepInterval dataReadAheadEnable
    debugLockEnable deleteCommitLogFilesInterval deleteConsumeQueueFilesInterval deleteFileBatchMax destroyMapedFileIntervalForcibly
    disappearTimeAfterStart diskFallRecorded dispatchCqCacheNum dispatchCqThreads dispatchFromSenderThread enableAcceleratedRecovery
    enableAsyncReput enableBuildConsumeQueueConcurrently enableCleanExpiredOffset enableCompaction
    enableLogConsumeQueueRepeatedlyBuildWhenRecover enableRocksDBLog enableRunningFlagsInFlush enableScheduleAsyncDeliver
    enableScheduleMessageStats fastFailIfNoBufferInStorePool flushCommitLogLeastPages flushCommitLogThoroughInterval flushCommitLogTimed
    flushConsumeQueueLeastPages flushConsumeQueueThoroughInterval flushIntervalConsumeQueue flushLeastPagesWhenWarmMapedFile
    haFlowControlEnable logicQueueForceSwapMapInterval logicQueueSwapMapInterval logicQueueSwapMapReserveFileNum
    logicalDiskSpaceCleanForciblyThreshold mappedFileSizeConsumeQueueExt mappedFileSwapEnable
    mapperFileSizeBatchConsumeQueue maxAsyncPutMessageRequests maxBatchDeleteFilesNum maxChecksumRange maxConsumeQueueScan
    maxFilterMessageSize maxHaTransferByteInSecond maxLmqConsumeQueueNum maxOffsetMapSize maxRecoveryCommitlogFiles maxRocksDBIndexQueryDays
    maxSlaveResendLength memTableFlushIntervalMs messageIndexSafe offsetCheckInSlave osPageCacheBusyTimeOutMills
    pullBatchMaxMessageCount putConsumeQueueDataByFileChannel putMessageTimeout putMsgIndexHightWater realTimePersistRocksDBConfig
    recheckReputOffsetFromCq redeleteHangedFileInterval replicasPerDiskPartition rocksdbCompressionType rocksdbFlushWalFrequency
    rocksdbWalFileRollingThreshold sampleCountThreshold sampleSteps scheduleAsyncDeliverMaxPendingLimit
    scheduleAsyncDeliverMaxResendNum2Blocked searchBcqByCacheEnable sharedByteBufferNum spinLockCollisionRetreatOptimalDegree
    statRocksDBCQIntervalSec storePathBrokerIdentity storePathDLedgerCommitLog storePathEpochFile syncMasterFlushOffsetWhenStartup
    timerCheckMetricsWhen timerColdDataCheckIntervalMs timerCongestNumEachSlot timerEnableCheckMetrics timerEnableDisruptor
    timerEnableRetryUntilSuccess timerFlushIntervalMs timerGetMessageThreadNum timerInterceptDelayLevel
    timerMetricSmallThreshold timerProgressLogIntervalMs timerPutMessageThreadNum timerRecallToTimeWheelEnable
    timerRecallToTimelineEnable timerRocksDBPrecisionMs timerRocksDBRollIntervalHours timerRocksDBRollMaxTps timerRocksDBRollRangeHours
    timerRocksDBStopScan timerRocksDBTimeExpiredMaxTps timerRollWindowSlot timerSkipUnknownError
    timerWarmEnable timerWheelSnapshotFlush timerWheelSnapshotIntervalMs topicQueueLockNum totalReplicas
    transWriteOriginTransHalfEnable transientStorePoolSize travelCqFileNumWhenGetMessage useABSLock useReentrantLockWhenPutMessage
    wakeCommitWhenPutMessage wakeFlushWhenPutMessage warmMapedFileEnable writeWithoutMmap
    checkCommitLogOffsetOnRecover iteratorWhenUseRocksdbConsumeQueue timerReputServiceCorePoolSize timerReputServiceMaxPoolSize
    timerReputServiceQueueCapacity useSeparateStorePathForRocksdbCQ correctMinOffsetMadviseEnable maxCheckMessageReuseBufferSize
    popRocksdbBlockCacheSize popRocksdbWriteBufferSize rocksdbCQSelectiveDoubleWriteEnable rocksdbMaxSizeAmplificationPercent
"""
_AUTH = """
    aclCacheExpiredSecond aclCacheMaxNum aclCacheRefreshSecond authConfigPath authenticationStrategy authorizationStrategy clusterName
    configName statefulAuthenticationCacheExpiredSecond statefulAuthenticationCacheMaxNum statefulAuthorizationCacheExpiredSecond
    statefulAuthorizationCacheMaxNum userCacheExpiredSecond userCacheMaxNum userCacheRefreshSecond
"""
_NAMESRV = """
    clientRequestThreadPoolNums clientRequestThreadPoolQueueCapacity defaultThreadPoolNums defaultThreadPoolQueueCapacity productEnvName
    rocketmqHome scanNotActiveBrokerInterval unRegisterBrokerQueueCapacity
"""
_CONTROLLER = """
    controllerRequestThreadPoolQueueCapacity controllerThreadPoolNums electMasterMaxRetryCount jraftConfig mappedFileSize
    isProcessReadEvent processReadEvent scanInactiveMasterInterval
    jRaftControllerRPCAddr jRaftElectionTimeoutMs jRaftGroupId jRaftInitConf jRaftScanWaitTimeoutMs jRaftServerId jRaftSnapshotIntervalSecs
    metricLoggingExporterIntervalInMills metricsInDelta
"""
_SYSTEM = "rmqAddressServerDomain rmqAddressServerSubGroup"
_FORMER = """
    abortFile checkTransactionMessageEnable commercialBigCount commercialEnable commercialTimerCount commercialTransCount
    enableLiteEventMode enableNameServerAddressResolve filterServerNums haSlaveFallbehindMax storeCheckpoint storePathConsumeQueue
    storePathIndex
"""
"""Keys of earlier releases, and of the templates that circulate. Apache 5.5.1 ignores them too."""

BROKER_OTHERS = frozenset((*UNSUPPORTED, *" ".join((_SERVER, _CLIENT, _BROKER, _STORE, _AUTH, _SYSTEM, _FORMER)).split()))
NAMESRV_OTHERS = frozenset((*UNSUPPORTED, *_SERVER.split(), *_CLIENT.split(), *_NAMESRV.split(), *_CONTROLLER.split()))
