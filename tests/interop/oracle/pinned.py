"""Programs that once saw another thing at trmq than at Apache. To add one, paste it from the output of `python -m interop.oracle`."""

SAME = {
    "a seek holds": "java-5: topic 1; send sync 0 5 A; open assign * last; poll; seek 0 3; poll",
    "a seek of Java 4 holds": "java-4: topic 1; send sync 0 5 A; open assign * last; seek 0 3; poll; commitPolled; close; progress",
    "a first pull that may wait begins at its offset": "java-4: topic 1; send sync 0 5 A; open plain * last; longPull 0 3 1",
    "a commit before the first pull is stored": "java-5: topic 1; send sync 0 5 A; open bare * last; commit 0 4; close; progress",
    "a commit beyond the end is stored": "java-4: topic 1; open plain * last; commit 0 4; close; progress",
    "a pull beyond the end is sent to the end": "java-5: topic 1; send sync 0 1 A; open bare * last; longPull 0 3 1",
    "a read-only topic takes the sends of an old route": "java-5: topic 1; send sync 0 1 A; perm 4; send oneway 0 2 A; send async 0 1 A",
    "a read-only topic takes those of Go": "go: topic 1; send sync 0 1 A; perm 4; send sync 0 1 A",
    "a reset refuses one pull of a consumer with its own offsets": (
        "java-5: topic 1; send sync 0 5 A; open plain * last; reset 0; pull 0 3 1; pull 0 3 1; pull 0 3 1"
    ),
}
"""What a program shows -> the program."""
SLOW = {
    "a topic of the type MIXED takes a message group": "grpc: topic 1; send fifo 0 2 A; open simple * last; poll; ack",
    "a lite pull consumer of Java 4 goes on after a restart of the proxy": (
        "java-4: topic 1; send sync 0 2 A; open assign * last; poll; restart proxy; send sync 0 1 A; poll"
    ),
    "a new consumer of Go begins at once after a hand-over": (
        "go: topic 1; send sync 0 2 A; open push * last; close; restart broker; send sync 0 1 A; open push * last"
    ),
}
"""The same for programs that need a restart, or Apache's proxy."""
OUTLIVES_ITS_TOPIC = "java-5: topic 1; send sync 0 3 A; open push * last; newTopic; send sync 0 1 A"
"""Only at trmq does the consumer get the new topic's first message. That is a listed difference."""
