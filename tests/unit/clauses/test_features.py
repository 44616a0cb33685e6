"""The exemptions of the pages about features."""

from __future__ import annotations

from trmq_specs.features import access, moving, pop, rates, special_topics, timer, transactions
from trmq_specs.features import topic_retention as keep
from trmq_specs.history import MasterBegan, NodeRestarted, NodeStopped
from unit.clauses.edges import Edge, cluster, delayed, delivered, each, fault, final_read, joined, master, pause, restart, timeline


def reboot(*, at=102, how="power", node="a0", wrong=("a0", "a1"), since=1, until=104):
    """The wall clocks of the nodes in `wrong` are wrong from `since` to `until`."""
    return timeline(cluster(), restart(how, at, node), *(fault("jump", since, until, name) for name in wrong))


def early(*, term=1, **circumstances):
    """A timer, a delayed message and a transaction wait from 100 s to 110 s. All come at 105 s, the timer despite its recall."""
    faults = reboot(**circumstances)
    return [
        *(event for event in faults if event.at < 100),
        *delayed(100),
        timer.TimerSent("m", 110, 0, calm=False),
        transactions.WorkDone("m", True, 10, 100),
        *(event for event in faults if event.at >= 100),
        delivered(105),
        transactions.TransactionDelivered("m", 0, (0, 0), 105),
        timer.TimerConsumed("m", 105, term),
        timer.RecallAccepted("m"),
        timer.TimersSettled((), 2),
    ]


def timer_after_a_step_back(wrong_until=6, late_s=1.4):
    sent = [timer.TimerSent("m", 110, 0, calm=True), timer.TimerAccepted("m", 100)]
    return [master(), *fault("jump", 1, wrong_until), *sent, timer.TimerConsumed("m", 110 + late_s, 0)]


def late_timer(*, calm):
    return [timer.TimerSent("m", 10, 0, calm), timer.TimerConsumed("m", 11, 0)]


def lost_timer(recalled):
    return [timer.TimerAccepted("m", 0), timer.RecallSent(recalled), timer.TimersSettled((), 1)]


def repeated_timer(terms):
    return [timer.TimersSettled((("m", 1), ("m", 2)), terms)]


def waiting(*more):
    return timeline(cluster(), delayed(100), *more)


def committed_twice(delay_s):
    return [transactions.WorkDone("m", True, delay_s, 0), *(transactions.TransactionDelivered("m", 0, (0, n), 9) for n in (0, 1))]


def against_the_right(changing, *, allowed=False):
    confirmed = [access.RightChanging("u", allowed), access.RightConfirmed("u")]
    outcome = [access.SendEnded("m", refused=allowed), access.Consumed("m", "u")]
    return [*confirmed, access.SendBegan("m", "u"), access.RightChanging(changing, not allowed), *outcome]


def popped_again(at, *, calm=1, by_slave=False):
    """The message is invisible until 10 s, and acknowledged at 1 s."""
    first = [pop.JobReceived(0, "g", 1, 0, 0, 1), pop.JobKept(0, "g", 1, 10), pop.JobAcked(1, "g", 1)]
    return [*first, pop.JobReceived(at, "g", 1, 0, 1, calm, by_slave)]


def popped_beyond(*, dead=(), orderly=True):
    """Message 2 comes more often than allowed, and message 1 never."""
    return [pop.JobSent(0, 1, 0), pop.JobReceived(1, "g", 2, 0, 2, 1), pop.JobsEnded(99, "g", orderly, 1, frozenset(dead))]


def no_pop_at_the_slave(away_s=11, *, may_lack_older=False):
    return [pop.JobSent(0, 1, 0), pop.MasterWasAway(1 + away_s, 1, "g", may_lack_older)]


def left_over(*, log_start=1, by_slave=True, slaves_log_start=0):
    """The message lies at log offset 0. Its topic gets a time of 10 s at 30 s."""
    return [
        keep.KeptSent(1, 1, 1, "T", 0),
        keep.RuleSet(30, "T", 10, until_read=False, log_start=log_start),
        keep.TopicListed(50, 50, "a0", "T", 1, frozenset(), settled=True),
        keep.TopicListed(51, 51, "a1", "T", 0, frozenset({1}), settled=True, by_slave=by_slave, log_start=slaves_log_start),
    ]


def burst(count):
    return [rates.RateSet(0, "x", 10, ("a0", "a1")), *[rates.LimitedReceived(0, "x"), rates.LimitedSent(0, "x", 1)] * count]


def singles_after_a_large_batch(pause_s):
    return [rates.RateSet(0, "x", 10, ("a0", "a1")), *(rates.LimitedSent(at * pause_s, "x", 1 if at else 100) for at in range(30))]


def second_burst(count, node="a0"):
    used = [rates.LimitedReceived(1, "x"), rates.LimitedSent(1, "x", 1)] * count
    return [*burst(20), NodeStopped(node, "kill", 0.5), NodeRestarted(node, 0.6), *used]


def burst_after_a_hand_over(began_at):
    used = [rates.LimitedReceived(500, "x"), rates.LimitedSent(500, "x", 1)] * 25
    return [rates.RateSet(0, "x", 10, ("a0", "a1")), MasterBegan("a1", 2, 2, began_at), *used]


def late_burst(healed_at):
    used = [rates.LimitedReceived(500, "x"), rates.LimitedSent(500, "x", 1)] * 25
    return timeline(rates.RateSet(0, "x", 10, ("a0", "a1")), fault("cut", 1, healed_at), used)


def paused_twice(received_at):
    return timeline(rates.PauseSet(1, "g"), rates.PauseLifted(2, "g"), rates.PauseSet(4, "g"), rates.LimitedReceived(received_at, "g"))


def at_another_place(told):
    return [
        special_topics.PlaceTold(0, 1, "", ("T", 0, told)),
        special_topics.PlaceRead(1, "g", 1, ("T", 0, 7)),
        special_topics.GroupReturned(99, "g", None),
    ]


def listed(at, *ids, first=0, settled=True):
    return keep.TopicListed(at, at, "a0", "T", first, frozenset(ids), settled)


def purge(at, *, confirmed=True):
    return [keep.PurgeBegan(at, "T"), keep.PurgeEnded(at, "T", confirmed)]


def kept(*more):
    """Message 1 is sent at 10 s, and kept for 60 s and until it is read."""
    return timeline(keep.RuleSet(0, "T", 60, True), keep.KeptSent(10, 10, 1, "T", 0), *more)


def shortened(listing):
    return kept(keep.RuleSet(30, "T", 5, False), listing)


def left_behind(dead_letter_of):
    return [moving.MoveAnswered("m", 0, 0), moving.MoveSettled(("g",), frozenset({(dead_letter_of, "m")}))]


def added_at_an_offset(stopped):
    return [moving.GroupAdded((("g", 0, 5),), (stopped,))]


def answered_at_once(is_empty):
    return timeline(pop.JobSent(1, 1, 0), pop.JobsAwaited(5, 5, "g", False, 16, 1, is_empty))


EDGES = [
    Edge("P-TMR-1", "35 s after wrong clocks", early(until=66), early(until=64)),
    Edge("P-TMR-4", "35 s after wrong clocks", early(until=66), early(until=64)),
    Edge("P-TXN-4", "35 s after wrong clocks", early(until=66), early(until=64)),
    Edge("P-DLY-1", "35 s after wrong clocks", early(until=66), early(until=64)),
    Edge("P-TMR-1", "a reboot while it waits", early(at=101), early(at=98)),
    Edge("P-TMR-4", "a reboot while it waits", early(at=101), early(at=98)),
    Edge("P-TXN-4", "a reboot while it waits", early(at=101), early(at=98)),
    Edge("P-DLY-1", "a reboot while it waits", early(at=101), early(at=98)),
    Edge("P-TMR-1", "wrong clocks after the reboot", early(since=101, until=103), early(since=101, until=101.5)),
    Edge("P-DLY-1", "wrong clocks after the reboot", early(since=101, until=103), early(since=101, until=101.5)),
    Edge("P-TMR-1", "most clocks of the group", early(wrong=("a0", "a1")), early(wrong=("a0",))),
    Edge("P-DLY-1", "most clocks of the group", early(wrong=("a0", "a1")), early(wrong=("a0", "b0"))),
    Edge("P-TMR-1", "a kill keeps the steady clock", early(how="os"), early(how="kill")),
    Edge("P-TMR-1", "a reboot in that group", early(node="a1"), early(node="b0")),
    Edge("P-TMR-1", "a new term", early(term=1), early(term=0)),
    Edge("P-DLY-1", "the message's own group", early(), early(node="b0", wrong=("b0",))),
    Edge("P-TMR-2", "faults", late_timer(calm=False), late_timer(calm=True)),
    Edge("P-TMR-2", "95 s after wrong clocks", timer_after_a_step_back(), timer_after_a_step_back(wrong_until=4)),
    Edge("P-TMR-2", "one second more", timer_after_a_step_back(), timer_after_a_step_back(late_s=1.6)),
    Edge("P-TMR-3", "an unanswered recall", lost_timer(recalled="m"), lost_timer(recalled="other")),
    Edge("P-TMR-5", "the end of a term", repeated_timer(terms=2), repeated_timer(terms=1)),
    Edge("P-DLY-2", "45 s after a fault", waiting(fault("cut", 1, 200), delivered(246)), waiting(fault("cut", 1, 200), delivered(248))),
    Edge("P-DLY-2", "45 s after a join", waiting(joined(200), delivered(246)), waiting(joined(200), delivered(248))),
    Edge("P-DLY-3", "45 s after a pause", waiting(pause(101, 200), final_read(246)), waiting(pause(101, 200), final_read(248))),
    Edge(
        "P-DLY-3", "an unflushed message", waiting(restart("power", 110), final_read(500)), waiting(restart("power", 111), final_read(500))
    ),
    Edge("P-TXN-3", "a delay", committed_twice(delay_s=1), committed_twice(delay_s=0)),
    Edge("P-ACC-2", "the user's next change", against_the_right("u"), against_the_right("other")),
    Edge("P-ACC-5", "the user's next change", against_the_right("u"), against_the_right("other")),
    Edge("P-ACC-3", "the user's next change", against_the_right("u", allowed=True), against_the_right("other", allowed=True)),
    Edge("P-POP-1", "a dead letter", popped_beyond(dead=[1]), popped_beyond(dead=[2])),
    Edge("P-POP-5", "a dead letter", popped_beyond(dead=[1]), popped_beyond(dead=[2])),
    Edge("P-POP-2", "a fault since the delivery", popped_again(5, calm=2), popped_again(5, calm=1)),
    Edge("P-POP-2", "half a second", popped_again(9.6), popped_again(9.4)),
    Edge("P-POP-3", "a delivery under way", popped_again(1.4), popped_again(1.6)),
    Edge("P-POP-3", "a slave", popped_again(20, by_slave=True), popped_again(20)),
    Edge("P-POP-4", "an orderly group", popped_beyond(orderly=True), popped_beyond(orderly=False)),
    Edge("P-POP-6", "a short absence", no_pop_at_the_slave(away_s=9), no_pop_at_the_slave(away_s=11)),
    Edge("P-POP-6", "older messages have expired", no_pop_at_the_slave(may_lack_older=True), no_pop_at_the_slave()),
    Edge("P-POP-7", "an answer with a message", answered_at_once(is_empty=False), answered_at_once(is_empty=True)),
    Edge("P-RATE-1", "a burst", burst(20), burst(21)),
    Edge("P-RATE-3", "a burst", burst(20), burst(21)),
    Edge("P-RATE-3", "a large batch", singles_after_a_large_batch(0.2), singles_after_a_large_batch(0.19)),
    Edge("P-RATE-1", "a restart", second_burst(31), second_burst(32)),
    Edge("P-RATE-1", "a restart in the same broker group", second_burst(31), second_burst(31, "b0")),
    Edge("P-RATE-3", "a restart", second_burst(31), second_burst(32)),
    *(Edge(id, "45 s after a new master", burst_after_a_hand_over(456), burst_after_a_hand_over(454)) for id in ("P-RATE-1", "P-RATE-3")),
    Edge("P-RATE-1", "unused credit", late_burst(healed_at=456), late_burst(healed_at=454)),
    Edge("P-RATE-3", "unused credit", late_burst(healed_at=456), late_burst(healed_at=454)),
    Edge("P-RATE-2", "between two pauses", paused_twice(received_at=3), paused_twice(received_at=5)),
    Edge("P-SPT-2", "an answer without an offset", at_another_place(told=-1), at_another_place(told=0)),
    Edge("P-KEEP-1", "an unsettled group", kept(listed(20, settled=False)), kept(listed(20))),
    Edge("P-KEEP-2", "an unsettled group", kept(listed(20, settled=False)), kept(listed(20))),
    Edge("P-KEEP-1", "the queue's start counts even then", kept(listed(20, settled=False)), kept(listed(20, settled=False, first=1))),
    Edge("P-KEEP-1", "a later purge", kept(purge(11), listed(20)), kept(purge(9), listed(20))),
    Edge("P-KEEP-2", "a later purge", kept(purge(11), listed(20)), kept(purge(9), listed(20))),
    Edge("P-KEEP-1", "it was read", kept(keep.KeptRead(19, 1), listed(20)), kept(keep.KeptRead(21, 1), listed(20))),
    Edge("P-KEEP-2", "its time is over", kept(listed(71)), kept(listed(69))),
    Edge("P-KEEP-3", "an unconfirmed purge", kept(purge(11, confirmed=False), listed(20, 1)), kept(purge(11), listed(20, 1))),
    Edge("P-KEEP-4", "an unsettled group", kept(listed(80, settled=False), listed(90, 1)), kept(listed(80), listed(90, 1))),
    Edge("P-KEEP-5", "an unsettled group", shortened(listed(41, 1, settled=False)), shortened(listed(41, 1))),
    *(Edge(id, "the master's file was gone", left_over(), left_over(log_start=0)) for id in ("P-KEEP-4", "P-KEEP-5")),
    *(Edge(id, "the slave still has the file", left_over(), left_over(slaves_log_start=1)) for id in ("P-KEEP-4", "P-KEEP-5")),
    *(Edge(id, "only a slave", left_over(), left_over(by_slave=False)) for id in ("P-KEEP-4", "P-KEEP-5")),
    Edge("P-MOV-1", "a running group", added_at_an_offset(stopped="other"), added_at_an_offset(stopped="g")),
    Edge("P-MOV-2", "a dead letter", left_behind(dead_letter_of="g"), left_behind(dead_letter_of="other")),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
