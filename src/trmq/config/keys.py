"""The keys of Apache RocketMQ 5.5.1 that trmq does not use. There are two kinds.

* The keys in `PROMISES` change a broker's guarantees: safety, stored data or permissions. Ignoring them would mislead the operator, so only
  harmless values are accepted. A few of them only warn.
* All other keys tune parts that trmq does not have (thread pools, buffers, mmap), or belong to a feature that one of the `PROMISES`
  switches on. They are ignored, and listed once at the start.

Source: the setters and fields of BrokerConfig, MessageStoreConfig, NettyServerConfig, NettyClientConfig, AuthConfig, NamesrvConfig,
ControllerConfig and JraftConfig of 5.5.1.
"""

from __future__ import annotations

from typing import NamedTuple


class Promise(NamedTuple):
    """The rule for one of Apache's keys that can ask for a behaviour that trmq does not have."""

    harmless: tuple[str, ...]
    """The accepted values, in lower case. Apache's default is one of them, unless it is unsafe."""
    why: str
    """The end of the message about any other value: the reason, or what to do instead."""
    warns: bool = False
    """Another value gets a warning and no error, because it endangers neither data nor access."""


def _own_class(name: str) -> Promise:
    """The rule for a key that names a Java class of access control. Only Apache's own class `name` is accepted, or an empty value."""
    return Promise(("", f"org.apache.rocketmq.auth.{name}".lower()), "plug-ins for access control are Java classes: leave the key out")


PROMISES: dict[str, Promise] = {
    "enableSlaveActingMaster": Promise(("false",), "use enableControllerMode or enableDLegerCommitLog for failover; leave it false"),
    "enableRemoteEscape": Promise(("false",), "use enableControllerMode or enableDLegerCommitLog for failover; leave it false"),
    "controllerType": Promise(("dledger",), "list the controllers in controllerDLegerPeers, and leave controllerType out"),
    "duplicationEnable": Promise(("false",), "only brokerRole controls replication; leave it false"),
    "isBrokerContainer": Promise(("false",), "run one process per broker instead of a container"),
    "brokerConfigPaths": Promise(("",), "run one process per broker instead of a container"),
    "isInBrokerContainer": Promise(("false",), "run one process per broker instead of a container"),
    "inBrokerContainer": Promise(("false",), "run one process per broker instead of a container"),
    "aclEnable": Promise(("false",), "ACL 1.0 is gone, and the broker would be open: set authenticationEnabled and authorizationEnabled"),
    "migrateAuthFromV1Enabled": Promise(("false",), "plain_acl.yml is not read: create its users with `trmq user` or mqadmin"),
    "authenticationProvider": _own_class("authentication.provider.DefaultAuthenticationProvider"),
    "authenticationMetadataProvider": _own_class("authentication.provider.LocalAuthenticationMetadataProvider"),
    "authorizationProvider": _own_class("authorization.provider.DefaultAuthorizationProvider"),
    "authorizationMetadataProvider": _own_class("authorization.provider.LocalAuthorizationMetadataProvider"),
    "tls.test.mode.enable": Promise(
        ("false",), "trmq makes no certificate itself; set it to false, and set tls.server.certPath", warns=True
    ),
    "socksProxyConfig": Promise(("", "{}"), "connections are made directly"),
    "storeType": Promise(("default",), "the store has one format, Apache's default one, without RocksDB"),
    "configManagerVersion": Promise(("v1",), "the store has one format, Apache's default one, without RocksDB"),
    "useSingleRocksDBForAllConfigs": Promise(("false",), "the store has one format, Apache's default one, without RocksDB"),
    "rocksdbCQDoubleWriteEnable": Promise(("false",), "the store has one format, Apache's default one, without RocksDB"),
    "timerRocksDBEnable": Promise(("false",), "the store has one format, Apache's default one, without RocksDB"),
    "timerStopEnqueue": Promise(("false",), "timers are always delivered"),
    "timerStopDequeue": Promise(("false",), "timers are always delivered"),
    "transRocksDBEnable": Promise(("false",), "the store has one format, Apache's default one, without RocksDB"),
    "indexRocksDBEnable": Promise(("false",), "the store has one format, Apache's default one, without RocksDB"),
    "transientStorePoolEnable": Promise(("false",), "a crash of the process would lose acknowledged messages"),
    "readOnlyCommitLogStorePaths": Promise(("", "null"), "the commit log is kept in one folder"),
    "messageStorePlugIn": Promise(("",), "store plug-ins are Java classes"),
    "enableConsumeQueueExt": Promise(("false",), "extended consume-queue units are not written"),
    "enableLmqQuota": Promise(("false",), "the number of lite topics has no limit"),
    "enableBatchPush": Promise(("false",), "it is a setting of DLedger, which is not supported"),
    "readUnCommitted": Promise(("false",), "consumers read confirmed messages only"),
    "enabledAppendPropCRC": Promise(("false",), "the checksum property is not written"),
    "forceVerifyPropCRC": Promise(("false",), "the checksum property is not verified"),
    "maxTopicLength": Promise(("127",), "topic names have at most 127 bytes"),
    "indexFileWriteEnable": Promise(("true",), "use messageIndexEnable=false to switch off the key index"),
    "indexFileReadEnable": Promise(("true",), "use messageIndexEnable=false to switch off the key index"),
    "rejectPullConsumerEnable": Promise(("false",), "pull consumers are always served"),
    "litePullMessageEnable": Promise(("true",), "lite pull consumers are always served"),
    "disableConsumeIfConsumerReadSlowly": Promise(("false",), "slow consumers are always served"),
    "useStaticSubscription": Promise(("false",), "subscriptions come from the clients' heartbeats"),
    "startAcceptSendRequestTimeStamp": Promise(("0",), "sends are accepted from the start"),
    "validateSystemTopicWhenUpdateTopic": Promise(("true",), "system topics are always protected"),
    "useServerSideResetOffset": Promise(("true",), "offsets are reset in the broker"),
    "fetchNameSrvAddrByDnsLookup": Promise(("false",), "list the name servers in namesrvAddr"),
    "fetchNamesrvAddrByAddressServer": Promise(("false",), "list the name servers in namesrvAddr"),
    "clusterTest": Promise(("false",), "the name server answers from its own tables only"),
}
TUNING = frozenset({"transientStorePoolEnable", "enableConsumeQueueExt", "enableBatchPush"})
"""The keys of `PROMISES` that only make Apache's broker faster. Under Apache's start scripts, they are ignored with any value."""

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

BROKER_OTHERS = frozenset((*PROMISES, *" ".join((_SERVER, _CLIENT, _BROKER, _STORE, _AUTH, _SYSTEM, _FORMER)).split()))
NAMESRV_OTHERS = frozenset((*PROMISES, *_SERVER.split(), *_CLIENT.split(), *_NAMESRV.split(), *_CONTROLLER.split()))
