"""A seeded model test of an application's life, with public calls and commands only.

`Model` states the rules of delivery for one queue. `Scenario` chooses random steps, applies each
to the model and to a real application, and compares the two. The steps depend only on the seed
and the features, so they are the same on each store and in each role.

This module does not need pytest, so that a subprocess can run it on an earlier release.
"""

import itertools
import json
import random
import string
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner

from embedq import Batch, Broker, Reject, Retry, RetryPolicy
from embedq.cli.program import program
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

#: The parts of a scenario that can be left out, to test one subject alone.
#: redrive: redrives of dead letters.
#: backlog: new groups at any position, imports, and `get --no-ack` for a missing group.
#: retry: a `RetryPolicy` on the queue or a consumer.
#: keys: ordering keys.
#: batches: consumers with `batch`, `batch_per_key` and `linger`.
#: changes: a new `RetryPolicy` for the queue while its handlers are running.
FEATURES = frozenset({"redrive", "backlog", "retry", "keys", "batches", "changes"})
QUEUE = "orders"
GROUPS = ("default", "billing", "mail", "audit", "search")
DEFAULT_LIMIT = 5
LIMITS = (1, 2, 3, 4, 6, 7)
#: More attempts than any limit allows.
ALWAYS = 99
MAX_CONCURRENCY = 3
#: How long handlers stay blocked, so that a call beyond `concurrency` can start. On a slow machine
#: a step can miss that fault, but it cannot report a false one.
OVERLAP_S = 0.05


class Mismatch(AssertionError):
    """The application differs from the model."""


def compare(subject, actual, expected):
    """Raise Mismatch unless both have the same items, in any order."""
    actual, expected = Counter(actual), Counter(expected)
    if actual != expected:
        missing = sorted((expected - actual).elements(), key=repr)
        unexpected = sorted((actual - expected).elements(), key=repr)
        raise Mismatch(f"{subject}: missing {missing}, unexpected {unexpected}")


# The model


class Call(NamedTuple):
    """One call of a handler."""

    group: str
    body: int
    attempt: int


class Failure(NamedTuple):
    """What a group's handler raises for a message, in the first attempts of each delivery."""

    error: type[Exception]
    attempts: int

    def __repr__(self):
        until = "always" if self.attempts == ALWAYS else f"up to attempt {self.attempts}"
        return f"{self.error.__name__} {until}"


class Policy(NamedTuple):
    """A `RetryPolicy` with a short backoff. A `limit` of None leaves `max_attempts` out."""

    limit: int | None
    gives_up: bool

    def build(self):
        options = {"max_attempts": self.limit} if self.limit else {}
        return RetryPolicy(base="1ms", give_up_on=ValueError if self.gives_up else (), **options)

    def __repr__(self):
        limit = f"max_attempts={self.limit}, " if self.limit else ""
        gives_up = ", give_up_on=ValueError" if self.gives_up else ""
        return f"RetryPolicy({limit}base='1ms'{gives_up})"


@dataclass(eq=False)
class Message:
    body: int
    limit: int | None
    key: str | None
    #: The groups that have not settled the message, with the attempts that each has used.
    waiting: dict[str, int] = field(default_factory=dict)
    #: The groups that did not receive the message because it is the redrive of other groups.
    excluded: set[str] = field(default_factory=set)
    #: Increases in put order. A redrive puts a new message.
    number: int = field(default_factory=itertools.count().__next__)


@dataclass(eq=False)
class DeadLetter:
    message: Message
    #: None if the group was removed.
    group: str | None
    attempts: int
    is_imported: bool = False

    @property
    def is_for_all_groups(self):
        return self.group is None or self.is_imported


class Model:
    """The expected contents of one database."""

    def __init__(self):
        self.messages = []
        self.dead = []
        #: The existing groups, each with the attempt limit of its last consumer, or None.
        self.groups = {}
        self.queue_limit = DEFAULT_LIMIT
        #: The groups in which a consumer has started.
        self.consumed = set()
        #: The groups that only a put, an import or a reading command has named.
        self.implied = set()
        #: The groups that were removed, and not created again.
        self.removed = set()
        #: The ordering keys of imported dead letters, whose order the rules do not define.
        self.unordered_keys = set()

    @property
    def has_started(self):
        return bool(self.consumed)

    def put(self, body, limit, key):
        self.messages.append(Message(body, limit, key, dict.fromkeys(self.groups, 0)))

    def imply_group(self, name):
        if name not in self.groups:
            self.add_group(name, "auto")
            self.implied.add(name)

    def add_group(self, name, start):
        """Create a group unless it exists."""
        is_new = name not in self.groups
        self.groups.setdefault(name, None)
        self.removed.discard(name)
        if name in self.implied and start == "end":
            for message in self.messages:
                message.waiting.pop(name, None)
        self.implied.discard(name)
        for message in self.messages:
            is_received = start == "beginning" or message.waiting or not self.has_started
            if is_new and start != "end" and is_received:
                message.waiting[name] = 0

    def remove_group(self, name):
        del self.groups[name]
        self.removed.add(name)
        self.consumed.discard(name)
        self.implied.discard(name)
        for message in self.messages:
            if name in message.waiting and message.excluded:
                self._dead_letter(message, name)
            message.waiting.pop(name, None)
            message.excluded.discard(name)
        for letter in self.dead:
            if letter.group == name:
                letter.group = None
        self.delete_settled()

    def limit(self, message, group):
        return message.limit or self.groups[group] or self.queue_limit

    def waiting(self, group):
        return [message for message in self.messages if group in message.waiting]

    def ready(self, group):
        """Return the waiting messages that are not behind another one of their ordering key."""
        first = {}
        for message in self.waiting(group):
            first.setdefault(message.key or message, message)
        return list(first.values())

    def consume(self, group, failures, *, gives_up, last_attempt=ALWAYS):
        """Deliver the waiting messages of a group, and return the expected calls."""
        calls = []
        for message in self.waiting(group):
            failure = failures.get((group, message.body))
            while message.waiting.get(group, ALWAYS) < last_attempt:
                if message.waiting[group] >= self.limit(message, group):  # a restart lowered it
                    self._dead_letter(message, group)
                    break
                attempt = message.waiting[group] = message.waiting[group] + 1
                calls.append(Call(group, message.body, attempt))
                if failure is None or attempt > failure.attempts:
                    del message.waiting[group]
                elif (
                    failure.error is Reject
                    or (failure.error is ValueError and gives_up)
                    or attempt == self.limit(message, group)
                ):
                    self._dead_letter(message, group)
        return calls

    def _dead_letter(self, message, group):
        self.dead.append(DeadLetter(message, group, message.waiting.pop(group)))

    def delete_settled(self):
        self.messages = [message for message in self.messages if message.waiting]

    def redrive(self, letters):
        self.dead = [letter for letter in self.dead if letter not in letters]
        for old in sorted({letter.message for letter in letters}, key=lambda each: each.number):
            of_message = [letter for letter in letters if letter.message is old]
            if any(letter.is_for_all_groups for letter in of_message):
                self.put(old.body, old.limit, old.key)
            else:
                waiting = {each.group: 0 for each in of_message}
                excluded = self.groups.keys() - waiting.keys()
                self.messages.append(
                    Message(old.body, old.limit, old.key, waiting, excluded=excluded)
                )

    def is_redrive_defined(self, letters):
        """Return whether the rules say which groups receive these dead letters.

        If a dead letter is for all groups, they cover only a redrive of all the dead letters of
        its message.
        """
        selected = {letter.message for letter in letters}
        left = {letter.message for letter in self.dead if letter not in letters}
        return not any(
            letter.is_for_all_groups and letter.message in selected & left for letter in self.dead
        )

    def imported(self):
        """Return the model of a new database that has imported the exports of this one."""
        model = Model()
        for message in self.messages:
            model.put(message.body, message.limit, message.key)
        for group in filter(None, (letter.group for letter in self.dead)):
            model.imply_group(group)
        model.dead = [replace(letter, is_imported=True) for letter in self.dead]
        dead_keys = {letter.message.key for letter in self.dead if letter.message.key}
        model.unordered_keys = self.unordered_keys | dead_keys
        return model


# The application


class Program:
    """One run of the application, from `Broker()` to `stop()`."""

    def __init__(self, database, role, failures, keys):
        self.broker = Broker(database, role=role, durability="normal")
        self.failures = failures
        self.keys = keys
        self.queue = None
        self.queue_policy = None
        #: The policy of the call that returned `queue`. A consumer keeps it as its own.
        self.object_policy = None
        #: The groups that have a consumer, each with the consumer's own policy or None.
        self.consumers = {}
        self.is_running = False
        self.calls = []
        #: Handlers wait in this attempt until `may_continue` is set.
        self.blocked_attempt = None
        self.may_continue = threading.Event()
        self.lock = threading.Lock()
        #: By group, the number of running calls.
        self.running = Counter()
        #: Describes each call that exceeded an option of its consumer.
        self.violations = []
        self.has_violation = threading.Event()

    def policy(self, group):
        return self.consumers[group] or self.queue_policy

    def add_consumer(self, group, policy, options):
        def handle_one(body: int, delivery):
            with self.count_call(group, options, [body]):
                self.handle(group, body, delivery)

        def handle_many(batch: Batch[int]):
            with self.count_call(group, options, batch):
                self.handle_batch(group, batch)

        register = self.queue.consumer(
            **given(group=group, retry=policy and policy.build()), **options
        )
        register(handle_many if "batch" in options else handle_one)
        self.consumers[group] = policy or self.object_policy

    @contextmanager
    def count_call(self, group, options, bodies):
        """Count a call as running, and record the options that it exceeds."""
        per_key = Counter(self.keys[body] for body in bodies if self.keys[body])
        with self.lock:
            self.running[group] += 1
            reached = {
                "concurrency": self.running[group],
                "batch": len(bodies),
                "batch_per_key": max(per_key.values(), default=0),
            }
        for name, value in reached.items():
            if value > (limit := options.get(name, 1)):
                self.violations.append(
                    f"peak {name} of {group!r}: {value}, expected at most {limit}"
                )
                self.has_violation.set()
        try:
            yield
        finally:
            with self.lock:
                self.running[group] -= 1

    def handle_batch(self, group, batch):
        """Give each message its own outcome, because timing decides which ones share a batch."""
        failed_keys = set()
        for index, body in enumerate(batch):
            key = self.keys[body]
            if key is not None and key in failed_keys:
                continue  # The message must return behind the failed one, in the same attempt.
            try:
                self.handle(group, body, batch.deliveries[index])
            except Reject:
                batch.reject(index)
            except (Retry, ConnectionError, ValueError) as error:
                batch.fail(index, error)
                failed_keys.add(key)

    def handle(self, group, body, delivery):
        self.calls.append(Call(group, body, delivery.attempt))
        if delivery.attempt == self.blocked_attempt:
            self.may_continue.wait(TIMEOUT_S)
        failure = self.failures.get((group, body))
        if failure is None or delivery.attempt > failure.attempts:
            return
        if failure.error is not Reject and self.policy(group) is None:
            raise Retry("1ms")  # The default backoff would take seconds.
        raise failure.error("planned failure")

    def stop(self):
        self.may_continue.set()
        self.broker.stop()


def arguments(*positional, **options):
    """Format the arguments of a call, without the options that are None."""
    named = [f"{name}={value!r}" for name, value in options.items() if value is not None]
    return ", ".join([*map(repr, positional), *named])


def given(**options):
    return {name: value for name, value in options.items() if value is not None}


# The steps


class Scenario:
    """The life of an application that one seed generates.

    Args:
        seed: Selects the steps.
        role: "host" if each run of the application opens the database itself, or "client" if it
            connects to a host that outlives it.
        new_database: Returns the path or URL of a database that does not exist yet.
        folder: An empty directory for exports.
        features: A subset of `FEATURES`.
    """

    def __init__(self, seed, role, new_database, folder, features=FEATURES):
        self.title = f"seed {seed} as {role}, with the features {sorted(features)}"
        self.random = random.Random(seed)
        self.role = role
        self.new_database = new_database
        self.folder = Path(folder)
        self.features = features
        self.steps = []
        self.model = Model()
        self.failures = {}
        #: The ordering key of each body, or None.
        self.keys = {}
        self.last_body = 0
        self.host = ExitStack()
        self.database = None
        self.program = None

    def run(self):
        """Run all steps. An exception gets a note with the seed and the steps so far."""
        try:
            self.live()
        except BaseException as error:
            steps = (f"{number:4} {step}" for number, step in enumerate(self.steps, 1))
            error.add_note(
                "\n".join([f"{self.title}, failed in the last of these steps:", *steps])
            )
            raise
        finally:
            with self.host:
                if self.program is not None:
                    self.program.stop()

    def live(self):
        self.use_new_database()
        if self.chance(0.6):
            self.run_producer()
            self.while_stopped()
        for _ in range(self.random.randint(2, 4)):
            self.run_worker()
            if "backlog" in self.features and self.chance(0.3):
                self.export_and_import()
            self.while_stopped()
        self.finish()

    def chance(self, probability):
        return self.random.random() < probability

    def maybe(self, probability, choices):
        return self.random.choice(choices) if self.chance(probability) else None

    def some_of(self, steps, low, high):
        for step in self.random.choices(steps, k=self.random.randint(low, high)):
            step()

    # Phases

    def run_producer(self):
        self.open()
        self.some_of([self.put], 1, 2)
        if not self.model.has_started and "backlog" in self.features and self.chance(0.3):
            self.declare_group(self.random.choice(GROUPS))
        self.stop()

    def run_worker(self):
        self.open()
        self.declare_groups_and_consumers()
        self.start()
        if "changes" in self.features and self.chance(0.4):
            self.change_policy()
        self.put()
        self.some_of(
            [self.put, self.put, self.redrive, self.redrive, self.repair, self.read], 1, 5
        )
        if self.chance(0.4):
            self.stop_during_retries()
        else:
            self.stop()

    def while_stopped(self):
        steps = [self.read, self.get_no_ack, self.run_producer, self.redrive, self.remove_group]
        self.some_of(steps, 0, 3)

    def finish(self):
        """Consume in every group until only dead letters remain, and then redrive those."""
        self.open()
        for group in self.model.groups:
            self.declare_consumer(group)
        if not self.model.has_started:
            self.declare_consumer(self.new_group())
        self.start()
        self.repair()
        if "redrive" in self.features:
            self.send_redrive(self.model.dead)
            assert not self.model.dead
        assert not self.model.messages
        self.stop()
        self.check_database()

    # Declarations

    def use_new_database(self):
        self.host.close()
        self.database = str(self.new_database())
        if self.role == "client":
            self.steps.append("start a host on a new database")
            self.host.enter_context(Broker(self.database, role="host", durability="normal"))

    def random_policy(self, probability):
        if "retry" in self.features and self.chance(probability):
            return Policy(self.maybe(0.5, LIMITS), gives_up=self.chance(0.5))
        return None

    def open(self):
        policy = self.random_policy(0.4)
        policy_limit = policy and policy.limit
        limit = None if policy_limit else self.maybe(0.4, LIMITS)
        self.steps.append(f"broker = Broker(role={self.role!r})")
        self.steps.append(
            f"  queue = broker.queue({arguments(QUEUE, max_attempts=limit, retry=policy)})"
        )
        self.program = Program(self.database, self.role, self.failures, self.keys)
        options = given(max_attempts=limit, retry=policy and policy.build())
        self.program.queue = self.program.broker.queue(QUEUE, int, **options)
        self.program.queue_policy = self.program.object_policy = policy
        self.model.queue_limit = limit or policy_limit or self.model.queue_limit

    def declare_groups_and_consumers(self):
        model = self.model
        groups = [name for name in GROUPS if self.chance(0.8 if name in model.groups else 0.3)]
        steps = [self.put] * self.random.randint(0, 2) + [self.get_queue_again]
        if not model.has_started:
            # One new group receives the backlog. The rules do not cover a backlog that none does.
            main = self.new_group()
            groups = [name for name in groups if name != main]
            steps.append(partial(self.declare_consumer, main))
            if "backlog" not in self.features:
                self.declare_new_groups([main, *groups])
        elif not groups:
            groups = [self.random.choice(list(model.groups))]
        elif "backlog" not in self.features:
            self.declare_new_groups(groups)
        for index, name in enumerate(groups):
            if index == 0 or self.chance(0.85):
                steps.append(partial(self.declare_consumer, name))
            if self.chance(0.4):
                steps.append(partial(self.declare_group, name))
        self.random.shuffle(steps)
        for step in steps:
            step()

    def declare_new_groups(self, names):
        for name in names:
            if name not in self.model.groups:
                self.declare_group(name, "beginning")

    def new_group(self):
        names = [name for name in GROUPS if name not in self.model.groups]
        return self.random.choice(names) if names else f"group{len(self.steps)}"

    def get_queue_again(self):
        if self.chance(0.5):
            self.steps.append(f"  queue = broker.queue({QUEUE!r})")
            self.program.queue = self.program.broker.queue(QUEUE, int)
            self.program.object_policy = None

    def declare_group(self, name, start=None):
        model = self.model
        start = start or self.random.choice(["beginning", "auto", "end"])
        is_last_recipient = any(each.waiting.keys() == {name} for each in model.messages)
        if start == "end" and model.has_started and name in model.implied and is_last_recipient:
            return  # Maintenance would delete the skipped messages at an unknown time.
        self.steps.append(f"  queue.group({arguments(name, start=start)})")
        self.program.queue.group(name, start=start)
        model.add_group(name, start)

    def declare_consumer(self, group):
        policy = self.random_policy(0.5)
        options = {}
        if self.features & {"keys", "changes"} and self.chance(0.5):
            options["concurrency"] = self.random.randint(2, MAX_CONCURRENCY)
        if "batches" in self.features and self.chance(0.4):
            options["batch"] = size = self.random.randint(2, 4)
            options["batch_per_key"] = self.random.randint(1, size)
            options["linger"] = self.random.choice([0, "2ms"])
        self.steps.append(f"  @queue.consumer({arguments(group=group, retry=policy, **options)})")
        self.program.add_consumer(group, policy, options)

    def change_policy(self):
        """Change the queue's policy while each consumer is in a call, and put more messages.

        These messages succeed, so it does not matter which policy applies to them.
        """
        program = self.program
        program.blocked_attempt = 1
        self.send_put([{}])
        wait_until(lambda: all(program.running[group] for group in program.consumers))
        policy = Policy(self.maybe(0.5, LIMITS), gives_up=self.chance(0.5))
        self.steps.append(
            f"  queue = broker.queue({arguments(QUEUE, retry=policy)}), during the calls"
        )
        program.queue = program.broker.queue(QUEUE, int, retry=policy.build())
        program.queue_policy = program.object_policy = policy
        self.model.queue_limit = policy.limit or self.model.queue_limit
        self.send_put([{}] * MAX_CONCURRENCY)
        program.has_violation.wait(OVERLAP_S)
        program.may_continue.set()
        self.check_consumers()
        program.blocked_attempt = None
        program.may_continue.clear()

    def remove_group(self):
        if self.model.has_started and len(self.model.groups) > 1:
            name = self.random.choice(list(self.model.groups))
            self.command("delete", QUEUE, "--group", name, "--yes")
            self.model.remove_group(name)

    # Starting and stopping

    def start(self):
        self.steps.append("  broker.start()")
        for group, policy in self.program.consumers.items():
            self.model.add_group(group, "auto")
            self.model.groups[group] = policy and policy.limit
        self.model.consumed.update(self.program.consumers)
        self.model.implied -= self.model.consumed
        self.program.broker.start()
        self.program.is_running = True
        self.check_consumers()

    def stop(self):
        self.steps.append("  broker.stop()")
        program, self.program = self.program, None
        program.stop()
        compare("calls after the consumers were idle", program.calls, [])

    def stop_during_retries(self):
        """Stop while one message has used some of its attempts in each consumer's group."""
        program = self.program
        last_attempt = program.blocked_attempt = self.random.randint(1, max(LIMITS) - 1)
        failure = Failure(ConnectionError, self.random.choice([last_attempt, ALWAYS]))
        self.send_put([dict.fromkeys(program.consumers, failure)], key=self.random_key())
        self.steps.append(f"  queue.pause(), during attempt {last_attempt}")
        expected = self.expected_calls(last_attempt)
        wait_until(
            lambda: all(
                self.is_idle([group]) or Call(group, self.last_body, last_attempt) in program.calls
                for group in program.consumers
            )
        )
        program.queue.pause()
        program.may_continue.set()
        wait_until(lambda: not any(group.leased for group in program.queue.stats().groups))
        self.check_calls(expected)
        self.stop()
        self.command("resume", QUEUE)
        self.check_database()

    # Messages

    def put(self):
        if self.features & {"keys", "batches"} and self.chance(0.4):
            sizes = [self.random.randint(2, 3)]
        else:
            sizes = [1] * self.random.randint(1, 2)
        for size in sizes:
            failures = [self.random_failures() for _ in range(size)]
            self.send_put(failures, self.maybe(0.2, LIMITS), self.random_key())
            self.check_consumers()

    def random_failures(self):
        return {
            group: Failure(
                self.random.choice([ConnectionError, ConnectionError, ValueError, Reject]),
                self.random.choice([1, 2, 4, 5, ALWAYS, ALWAYS, ALWAYS]),
            )
            for group in GROUPS
            if self.chance(0.35)
        }

    def random_key(self):
        if "keys" not in self.features:
            return None
        first, second, *_ = (
            key for key in string.ascii_lowercase if key not in self.model.unordered_keys
        )
        return self.maybe(0.7, [first, first, second])

    def send_put(self, failures, limit=None, key=None):
        """Put one message for each item of `failures`, which maps groups to their `Failure`."""
        for group in self.program.consumers:
            if group not in self.model.removed:
                self.model.imply_group(group)
        bodies = []
        for by_group in failures:
            body = self.last_body = self.last_body + 1
            bodies.append(body)
            self.keys[body] = key
            self.failures.update({(group, body): each for group, each in by_group.items()})
            self.model.put(body, limit, key)
        options = given(max_attempts=limit, ordering_key=key)
        comment = f"  # handlers raise {failures}" if any(failures) else ""
        if len(bodies) == 1:
            self.steps.append(f"  queue.put({arguments(bodies[0], **options)}){comment}")
            self.program.queue.put(bodies[0], **options)
        else:
            self.steps.append(f"  queue.put_many({arguments(bodies, **options)}){comment}")
            self.program.queue.put_many(bodies, **options)

    def repair(self):
        self.steps.append("  # handlers no longer fail for the messages so far")
        self.failures.clear()

    def redrive(self):
        dead = self.model.dead
        if "redrive" not in self.features or not dead:
            return
        chosen = self.random.choice(dead)
        body = self.maybe(0.4, [chosen.message.body])
        group = self.maybe(0.5, [chosen.group])
        letters = [
            letter
            for letter in dead
            if body in {None, letter.message.body} and group in {None, letter.group}
        ]
        if self.model.is_redrive_defined(letters):
            self.send_redrive(letters, body, group)

    def send_redrive(self, letters, body=None, group=None):
        """Redrive the dead letters that have this body and group. None matches all."""
        listed = self.command("dead", "list", QUEUE, "--limit", "1000", is_step=False)["letters"]
        labels = {
            each["id"]: f"<id of {body}>"
            for each in listed
            if each["preview"] == str(body) and group in {None, each["group"]}
        }
        ids = list(labels)
        if self.program is not None and self.chance(0.5):
            # The model also runs release 0.7.0, which has this filter but no `all`.
            options = given(group=group, since=None if ids or group else "3650d")
            self.steps.append(f"  queue.dead.redrive({arguments(*labels.values(), **options)})")
            self.program.queue.dead.redrive(*ids, **options)
        else:
            selection = [*ids, *(["--group", group] if group else [])] or ["--all"]
            self.command("dead", "redrive", QUEUE, *selection, labels=labels)
        self.model.redrive(list(letters))
        self.check_consumers()

    def export_and_import(self):
        suffix = self.random.choice(["jsonl", "csv", "sqlite"])
        files = {}
        for name, options in {"messages": [], "dead": ["--dead"]}.items():
            file = str(self.folder / f"{name}.{suffix}")
            files[file] = Path(file).name
            self.command("export", *options, "--overwrite", "-o", file, labels=files)
        self.steps.append("continue with a new database")
        self.use_new_database()
        for file in self.random.sample(list(files), 2):
            self.command("import", file, labels=files)
        self.model = self.model.imported()
        if not self.model.messages and not self.model.dead:
            self.run_producer()  # An empty import does not create the queue.

    # Commands

    def command(self, *words, is_step=True, labels=None, exit_codes=(0,), lines=False):
        """Run a command and return its JSON output. `labels` replaces words in the step's text."""
        text = " ".join(["embedq", *((labels or {}).get(word, word) for word in words)])
        if is_step:
            self.steps.append(f"{'  ' if self.program else ''}$ {text}")
        result = CliRunner().invoke(program, ["--db", self.database, "--json", *words])
        if result.exit_code not in exit_codes:
            raise Mismatch(f"`{text}` exited with code {result.exit_code}: {result.output}")
        if lines:
            return [json.loads(line) for line in result.stdout.splitlines()]
        return json.loads(result.stdout)

    def read(self):
        """Run a reading command. Later steps show whether it has changed anything."""
        dead = [letter.message.body for letter in self.model.dead]
        match self.random.choice(["peek", "stats", "queues", "dead list", "export", "get"]):
            case "peek":
                found = self.command("peek", QUEUE, "--count", "1000")["messages"]
                self.check_stored([int(each["body"]) for each in found])
            case "stats" | "queues" as name:
                (found,) = self.command(name)["queues"]
                compare("number of dead letters", [found["dead"]], [len(dead)])
                compare("number of messages", [found["stored"]], [len(self.model.messages)])
            case "dead list":
                found = self.command("dead", "list", QUEUE, "--limit", "1000")["letters"]
                compare("dead letters", [int(each["preview"]) for each in found], dead)
            case "export":
                found = self.command("export", lines=True)
                self.check_stored([int(each["body"]) for each in found])
            case "get":
                self.get_no_ack()

    def get_no_ack(self):
        model = self.model
        names = list(model.groups)
        if "backlog" in self.features and (not names or self.chance(0.3)):
            names = ["default", self.random.choice(GROUPS)]
        if not names:
            return
        group = self.random.choice(names)
        if group != "default":
            model.imply_group(group)  # --group creates the group that it names.
        waiting = model.waiting(group)
        if any(each.waiting[group] >= model.limit(each, group) for each in waiting):
            return  # The queue's limit was lowered, so any claim may dead-letter the message.
        words = ["get", QUEUE, "--group", group, "--no-ack", "--count", "1000"]
        found = self.command(*words, exit_codes=(0, 1), lines=True)
        if group in model.groups:
            printed = [(int(each["body"]), each["attempt"]) for each in found]
            ready = [each for each in model.ready(group) if each.key not in model.unordered_keys]
            compare(
                "printed (body, attempt)",
                [each for each in printed if self.keys[each[0]] not in model.unordered_keys],
                [(each.body, each.waiting[group] + 1) for each in ready],
            )

    # Comparisons

    def is_idle(self, groups):
        stats = self.program.queue.stats().groups
        return not any(each.waiting or each.leased for each in stats if each.name in groups)

    def expected_calls(self, last_attempt=ALWAYS):
        calls = []
        for group in self.program.consumers:
            policy = self.program.policy(group)
            gives_up = policy is not None and policy.gives_up
            calls += self.model.consume(
                group, self.failures, gives_up=gives_up, last_attempt=last_attempt
            )
        self.model.delete_settled()
        return calls

    def check_calls(self, expected):
        calls, self.program.calls = self.program.calls, []
        if self.program.violations:
            raise Mismatch(self.program.violations[0])
        compare("handler calls", calls, expected)
        actual = self.calls_by_key(calls)
        for (group, key), ordered in self.calls_by_key(expected).items():
            if key not in self.model.unordered_keys and actual[group, key] != ordered:
                raise Mismatch(
                    f"order of key {key!r} in {group!r}, as (body, attempt): "
                    f"{actual[group, key]}, expected {ordered}"
                )

    def calls_by_key(self, calls):
        by_key = {}
        for group, body, attempt in calls:
            if key := self.keys[body]:
                by_key.setdefault((group, key), []).append((body, attempt))
        return by_key

    def check_consumers(self):
        """If consumers are running, wait until they are idle, and compare what they have done."""
        if self.program is None or not self.program.is_running:
            return
        # `join` would also wait for the groups that have no consumer.
        wait_until(lambda: self.is_idle(self.program.consumers), interval=0.002)
        self.check_calls(self.expected_calls())
        queue = self.program.queue
        self.check_contents(
            {group.name: group.waiting for group in queue.stats().groups},
            [int(message.body) for message in queue.peek(1000)],
            [
                (int(letter.body), letter.group, max([0, *(a.attempt for a in letter.attempts)]))
                for letter in queue.dead.list(limit=1000)
            ],
        )

    def check_database(self):
        """Compare the contents of the database while the application is stopped."""
        read = partial(self.command, is_step=False)
        (stats,) = read("stats", QUEUE)["queues"]
        self.check_contents(
            {group["name"]: group["waiting"] for group in stats["groups"]},
            [int(each["body"]) for each in read("peek", QUEUE, "--count", "1000")["messages"]],
            [
                (int(letter["preview"]), letter["group"], letter["attempts"])
                for letter in read("dead", "list", QUEUE, "--limit", "1000")["letters"]
            ],
        )

    def check_contents(self, waiting, stored, dead):
        model = self.model
        expected = {group: len(model.waiting(group)) for group in model.groups}
        compare("(group, waiting messages)", waiting.items(), expected.items())
        self.check_stored(stored)
        compare(
            "dead letters (body, attempts)",
            [(body, attempts) for body, _, attempts in dead],
            [(letter.message.body, letter.attempts) for letter in model.dead],
        )
        # The rules do not say which group is shown for a removed group or an import.
        own = Counter(
            (letter.message.body, letter.group)
            for letter in model.dead
            if not letter.is_for_all_groups
        )
        compare("dead letters (body, group)", own & Counter(each[:2] for each in dead), own)

    def check_stored(self, bodies):
        compare("stored messages", bodies, [message.body for message in self.model.messages])
