// The sentences that the server makes in English, in Chinese. Each is a function of the server's `values`.

import { clock, duration, number } from "./words.js";

const queues = (v) => `${v.broker} 上 ${v.topic} 的队列 ${v.queue}${v.queues > 1 ? ` 等 ${number(v.queues)} 个队列` : " "}`;

/** By cause: the finding and its remedy. */
export const FINDINGS = {
  paused: (v, group) => [
    `该组${v.only ? `在 ${v.only} 上` : ""}已暂停${v.until_ms ? `，直到 ${clock(v.until_ms)}` : ""}，堆积 ${number(v.lag)} 条。`,
    `要结束暂停，请运行 \`trmq group resume ${group}\`。`,
  ],
  refused: (v) => [
    `Broker 拒绝了该组的请求：${v.reason}。`,
    "如果是设置导致的，请修改该组、主题或 Broker 的设置；如果是访问控制导致的，请检查消费者的用户名和密码，并授予该组及其主题的 Sub 权限（`trmq user show`）。",
  ],
  no_member: (v, group) => [`没有在线的消费者，有 ${number(v.lag)} 条消息在等待。`, `请启动该组的消费者。如果不再需要该组，请运行 \`trmq group delete ${group} --yes\`。`],
  different_subscriptions: (v) => {
    const waits = v.waiting ? `有 ${number(v.waiting)} 个队列中的消息在等待。` : "";
    if (v.absent?.length) return [`刚才组内有一个过滤条件不同的消费者，它可能正在重启：${v.absent.join("，")}。${waits}`, "请等待：该组将在一分钟内继续消费。"];
    if (v.absent) return [`该组的一个读取者使用了与消费者不同的过滤条件，不能跳过它们的消息。${waits}`, "请为该读取者使用单独的消费者组。"];
    return [
      `各消费者的订阅关系不一致，消息会等待需要它的消费者：${Object.entries(v.members).map(([client, text]) => `${client} 订阅了 ${text}`).join("；")}。${waits}`,
      "请完成滚动发布。如果不是滚动发布，请让所有消费者使用相同的主题和过滤条件，或为每个服务使用单独的消费者组。",
    ];
  },
  dead_lock_holder: (v) => [
    `${v.client} 已不在该组中，但仍持有 ${queues(v)}的锁。`,
    `请等待：锁将在 ${duration(v.left_ms)}后过期。如果锁再次出现，说明该进程仍在续期，请结束它。`,
  ],
  member_stuck: (v) => [
    `${v.client || "一个消费者"} 持有 ${queues(v).trimEnd()}，已有 ${duration(v.still_ms)}没有进展：卡在位点 ${v.offset}${v.attempts > 1 ? `（第 ${v.attempts} 次投递）` : ""}。`,
    v.only_commits
      ? "它提交该队列的位点，却不从该 Broker 拉取消息：可能是处理程序挂起导致缓存已满、它暂停了该队列，或者它的拉取被拒绝。请查看该消费者的日志和线程。"
      : "它的处理程序挂起、失败或没有提交位点。请查看该消费者的日志和线程，以及这条消息。",
  ],
  queue_without_owner: (v) => [
    `没有消费者拉取 ${queues(v).trimEnd()}，有 ${number(v.lag)} 条消息在等待。`,
    "请检查所有消费者的订阅关系和分配策略是否一致、客户端 ID 是否各不相同、能否连上该 Broker，以及处理程序是否全部挂起。",
  ],
  retry_storm: (v, group) => [
    `最近一分钟的 ${number(v.deliveries)} 次投递中有 ${number(v.failures)} 次失败，正在重试。`,
    `请查看处理程序的错误。重试耗尽的消息会成为死信：\`trmq dlq list ${group}\`。`,
  ],
  too_slow: (v) => [
    `消费太慢，堆积 ${number(v.lag)} 条：每秒完成 ${number(v.done_per_s)} 条，新增 ${number(v.in_per_s)} 条，${v.catch_up_ms == null ? "永远追不上" : `约 ${duration(v.catch_up_ms)}后追上`}。`,
    "请加快处理程序或增加线程；如果消费者少于队列，也可以增加消费者。",
  ],
  limited: (v, group) => [
    `${v.where ? `该组每秒的限速为：${v.where}` : `该组在每个 Broker 组上限速为每秒 ${number(v.rate)} 条`}。${v.in_per_s ? `每秒新增 ${number(v.in_per_s)} 条，永远追不上。` : ""}`,
    `要修改限速，请运行 \`trmq group limit ${group} RATE\`；RATE 为 none 时取消限速。`,
  ],
  more_members_than_queues: (v) => [
    `该组有 ${number(v.members)} 个消费者，但只有 ${number(v.queues)} 个队列，因此有 ${number(v.members - v.queues)} 个空闲。`,
    "请为主题增加队列，或减少消费者。",
  ],
};

const subject = (v) => `${v.resent ? "已从死信重发。" : ""}${v.retries ? `第 ${v.retries} 次重试` : "这条消息"}`;
const members = (v) => (!v.online ? "没有在线的消费者。" : v.filter == null ? "在线的消费者没有订阅该主题。" : "");

/** By the state of a message, for a group or before its topic. */
export const FATES = {
  waiting: (v) => `${subject(v)}${v.behind ? `前面还有 ${number(v.behind)} 条消息` : "是队列中的下一条"}。${members(v)}`,
  filtered: (v) => `被该组的过滤条件排除：${v.filter}`,
  in_work: (v) => `${subject(v)}已被消费者取走，尚未${v.pops ? "确认" : "提交位点"}。${v.at_ms ? `不可见时间到 ${clock(v.at_ms)} 结束。` : ""}`,
  retry: (v) => `${subject(v)}将在 ${clock(v.at_ms)} 投递。${members(v)}`,
  dead: (v) => `于 ${clock(v.at_ms)} 成为死信${v.retries ? `，共尝试 ${v.retries} 次` : ""}${v.reason ? `：${v.reason}` : "。"}`,
  passed: (v) =>
    v.retries
      ? `该组在第 ${v.retries} 次重试时完成。`
      : `该组的位点已越过它：已消费完成，除非被${v.moved_ms ? ` ${clock(v.moved_ms)} 的重置、` : ""}${v.filter == null ? "过滤条件、" : ""}起始位点或过期跳过。`,
  expired: () => "该组尚未消费完成，消息就已过期删除。",
  timer: (v) => `这是一条定时消息，将在 ${clock(v.at_ms)} 投递。`,
  recalled: (v) => `定于 ${clock(v.at_ms)} 的定时消息已被撤回，不会投递给任何组。`,
  transaction: (v) => `事务自 ${clock(v.at_ms)} 起处于未决状态，提交之前不会投递给任何组。`,
  rolled_back: () => "事务已回滚，不会投递给任何组。",
  discarded: () => "事务的回查次数过多，已移入 TRANS_CHECK_MAX_TIME_TOPIC。可用 `trmq message resume` 恢复回查。",
  uncommitted: () => "事务尚未提交。该 Broker 无法告知它是未决还是已回滚。",
  ended: () => "它已不再等待，但 Broker 在其主题中找不到副本。",
};
