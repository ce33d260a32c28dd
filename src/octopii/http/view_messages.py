"""The parameters, bodies and results of the routes in `views.py`. The OpenAPI document has their docstrings."""

from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from octopii import JobInfo
from octopii.http.calls import CallOptions, Role
from octopii.jobs.messages import MAX_LISTED_JOBS, MAX_NAME_CHARACTERS, JobState
from octopii.program import MethodCounts, Part

PAGE_ITEMS = 50
"""Jobs or keys in a page, unless the request has a `limit`."""

MAX_PREVIEW_CHARACTERS = 1 << 20
"""Enough for the longest value, in hexadecimal digits."""

JobId: TypeAlias = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_CHARACTERS)]
"""Never empty, because a variable that is not set would otherwise select everything."""
Limit: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_LISTED_JOBS)]


# --- requests ---------------------------------------------------------------------------------------------------------


class JobFilter(CallOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which jobs to list. `before` is the `next` of the previous page."""

    state: JobState | UnsetType = UNSET
    queue: Name | UnsetType = UNSET
    task: Name | UnsetType = UNSET
    before: JobId = 0


class JobListOptions(JobFilter, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which jobs to list, and how many."""

    limit: Limit = PAGE_ITEMS


class WorkerListOptions(CallOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which workers to list. `after` is the `next` of the previous page."""

    queue: Name | UnsetType = UNSET
    after: JobId = 0


class LockListOptions(CallOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The names have to begin with `prefix`. `start` is the `next` of the previous page."""

    start: str = ""
    prefix: str = ""


class KeyListOptions(LockListOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which keys to list, and how many characters of each value."""

    limit: Limit = PAGE_ITEMS
    preview: Annotated[int, Meta(ge=0, le=MAX_PREVIEW_CHARACTERS)] = 200


class JobSelection(Struct, frozen=True, forbid_unknown_fields=True):
    """The jobs to change. With `state`, those that are in another state by now are left alone."""

    ids: Annotated[list[JobId], Meta(max_length=MAX_LISTED_JOBS)]
    state: JobState | UnsetType = UNSET


class QueueName(Struct, frozen=True, forbid_unknown_fields=True):
    """A queue, which need not exist yet. Its name has only printable characters."""

    queue: Name


# --- results ----------------------------------------------------------------------------------------------------------


class Access(Struct, frozen=True):
    """What the client may do."""

    role: Role


class JobList(Struct, frozen=True):
    """Jobs, the newest first, with null as their arguments, result and traceback.

    `next` is the `before` of the next page, or 0 after the last one. A page with a `next` may be short or empty.
    `counts` has the number of all jobs of the queue and the task in each state. `is_paused` is about that queue.
    """

    jobs: list[JobInfo]
    next: int
    counts: dict[JobState, int]
    is_paused: bool


class JobIdList(Struct, frozen=True):
    """The ids of jobs, the newest first. `next` is as in a list of jobs."""

    ids: list[int]
    next: int


class JobDetails(JobInfo, frozen=True, kw_only=True):
    """A job. Its arguments and result are also there as JSON text, whose large numbers JavaScript does not round."""

    arguments_text: str
    result_text: str


class ChangedJobs(Struct, frozen=True):
    """The number of jobs that the request has changed. The others are gone, or their state did not allow it."""

    changed: int


class ChangedQueue(Struct, frozen=True):
    """Whether the request has changed the queue."""

    changed: bool


class Worker(Struct, frozen=True):
    """A worker, with the first of its queues, its tasks and its running jobs, and the whole number of each."""

    name: str
    queues: list[str]
    queue_count: int
    tasks: list[str]
    task_count: int
    jobs: list[int]
    job_count: int


class WorkerList(Struct, frozen=True):
    """Workers in the order of their start. `next` is the `after` of the next page, or 0. `count` is for all pages."""

    workers: list[Worker]
    next: int
    count: int


class LockClient(Struct, frozen=True):
    """A holder or waiter, as it calls itself, and its fencing token."""

    name: str
    token: int


class Lock(Struct, frozen=True):
    """A lock, semaphore or election, with the first of its holders and waiters, and the whole number of each."""

    kind: str
    name: str
    limit: int
    holders: list[LockClient]
    holder_count: int
    waiters: list[LockClient]
    waiter_count: int


class LockList(Struct, frozen=True):
    """Locks, sorted by kind and name. `next` is the `start` of the next page, or empty.

    `count` is the number of all that are in use, whatever their name.
    """

    locks: list[Lock]
    next: str
    count: int


class StateMachineReport(Struct, frozen=True):
    """The state machine on one node. For a rate, divide the growth of a count by that of `monotonic_seconds`."""

    node: int
    monotonic_seconds: float
    parts: list[Part]
    methods: list[MethodCounts]


class KeyPreview(Struct, frozen=True):
    """A key, and the beginning of its value: as it is if that is UTF-8 text, and otherwise in hexadecimal digits."""

    key: str
    revision: int
    size_bytes: int
    preview: str
    encoding: Literal["text", "hex"]
    is_whole: bool


class KeyList(Struct, frozen=True):
    """Keys in sorted order. `next` is the `start` of the next page, or empty. Large values make a page shorter."""

    keys: list[KeyPreview]
    next: str
