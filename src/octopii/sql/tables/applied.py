"""`AppliedScripts`: decides which scripts of a class run on a file, when, and under which rules."""

from dataclasses import replace
from functools import partial

from octopii.base.seeds import command_seed
from octopii.base.warn import warn_or_log
from octopii.environment.scripts import Moment, RunningScript, ScriptError, ScriptRun
from octopii.machine_api.snapshot_options import RESTORE, RESTORED_PART, NewScripts, RestoreOptions
from octopii.sql.database_file import DatabaseFile
from octopii.sql.engine.watch import Watch
from octopii.sql.tables.ahead import AddedColumns, count_ahead, list_columns
from octopii.sql.tables.rehearsal import Rehearsal
from octopii.sql.tables.schema import count_applied, hash_of_scripts, read_rows, run_script, script_name
from octopii.state_machine import Clock, environment_of
from octopii.version import SCRIPT_MOMENT_VERSION


class AppliedScripts:
    """How far the one file of a `Tables` has come. The methods that run scripts raise `ScriptError`."""

    def __init__(self, rehearsal: Rehearsal) -> None:
        self._rehearsal = rehearsal
        self._owner = rehearsal.owner
        self._schema = rehearsal.schema
        self._count = 0
        self._place = ""  # of the class in a composite
        self.rows_hash: int = 0
        """Of the rows that the scripts have changed."""
        self.added: AddedColumns = AddedColumns({}, {})
        self.followed_version: int = 1 + len(self._schema)
        """The `snapshot_version` of the program whose statements can be repeated here; 0 if there is none."""

    def run_all(self, file: DatabaseFile, clock: Clock) -> None:
        """Run the scripts on an empty database."""
        self._count = count_applied(file.writer, self._owner, self._schema)
        if environment_of(clock).is_replicated:  # a test creates many plain objects, and has `octopii check` for this
            self._check_defects(file, clock, may_refuse=False)
        # No moment: a member that has no snapshot yet runs these scripts at any time, and could know of none.
        self._run(file, clock, len(self._schema), None)

    def run_new(self, file: DatabaseFile, clock: Clock, options: RestoreOptions) -> None:
        """Run those that a snapshot lacks, as far as the options say."""
        self._place = RESTORED_PART.get()
        first = self._count = count_applied(file.writer, self._owner, self._schema)
        if first == len(self._schema):
            self.rows_hash = hash_of_scripts(file.writer)
            return

        read = partial(read_rows, file.writer)
        ahead = count_ahead(self._schema[first:], read)
        rules = _rules_of_new_scripts(clock)
        self._check_defects(file, clock, may_refuse=rules.may_refuse_scripts)
        if options.new_scripts is NewScripts.ALL:
            self.followed_version = 0
            for number, seconds in enumerate(self._run(file, clock, len(self._schema), rules.moment)):
                name = script_name(self._owner, first + number)
                options.script_runs.append(ScriptRun(name, seconds, can_run_ahead=number < ahead))
            return

        self.followed_version = 1 + first
        options.has_due_scripts = True
        columns = list_columns(read)
        self._run(file, clock, first + ahead if options.new_scripts is NewScripts.AHEAD else first, rules.moment)
        self._use_added(file, AddedColumns.since(columns, read))

    def run_due(self, file: DatabaseFile, clock: Clock) -> None:
        """Run those that `run_new` has left for the end of a pre-copy."""
        self.followed_version = 0
        file.trial.end()
        self._use_added(file, AddedColumns({}, {}))
        file.writer.fix_schema("")
        self._run(file, clock, len(self._schema), _rules_of_new_scripts(clock).moment)
        file.on_schema_change()
        file.writer.fix_schema(self._owner)

    def _check_defects(self, file: DatabaseFile, clock: Clock, *, may_refuse: bool) -> None:
        """Stop a deploy whose new scripts have defects. Anywhere else, only warn.

        In a deploy, they are new for certain, and the old program can go on. Elsewhere they may have run long ago.
        """
        defects = self._rehearsal.find_defects(self._count, file.directory)
        if defects and may_refuse:
            raise ScriptError("; and ".join(defects))
        environment = environment_of(clock)
        warn = environment.warn if environment.is_replicated else warn_or_log
        for text in defects:
            warn(text)

    def _run(self, file: DatabaseFile, clock: Clock, until: int, moment: Moment | None) -> list[float]:
        """Run the next scripts, up to but excluding number `until`. Return the seconds of each."""
        writer, scripts = file.writer, environment_of(clock).scripts
        writer.watch = watch = Watch(file.results, None)
        seconds = []
        try:
            for number in range(self._count, until):
                began = scripts.timer()
                name = script_name(self._owner, number)
                scripts.running = RunningScript(name, watch.stop)
                own_moment = None if moment is None else moment.for_script(self._place + name)
                run_script(writer, self._owner, number, self._schema[number], moment=own_moment)
                self._count += 1
                seconds.append(scripts.timer() - began)
        finally:
            scripts.running = writer.watch = None
        self.rows_hash = hash_of_scripts(writer)
        return seconds

    def _use_added(self, file: DatabaseFile, added: AddedColumns) -> None:
        self.added = added
        assert file.writer.row_changes is not None
        file.writer.row_changes.added_defaults = added.defaults


def _rules_of_new_scripts(clock: Clock) -> RestoreOptions:
    """Return the options that have the moment of the running restore, or of the end of a pre-copy."""
    environment = environment_of(clock)
    # A wrapper such as `IncrementalStateMachine` restores an object before it gives that the replica's clock.
    options = RESTORE.get(environment) if environment.is_replicated else RESTORE.get_for_any_clock()
    if environment.is_replicated or options.is_of_replica:
        return options
    context = clock.context
    seed = command_seed(environment.secret, context.cluster_id, context.index, context.position)
    return replace(options, moment=Moment(context.time, seed, environment.cluster_version >= SCRIPT_MOMENT_VERSION))
