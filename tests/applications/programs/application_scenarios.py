"""Uses an application with nothing but `SUITE_URL` changed: `python -m application_scenarios NAME`.

A scenario starts with an empty database, and yields the result of each step. The result is a part of the recorded name,
so a step passes only if it has the same result on a file.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from application_migrations import URL, record, record_tables


def error_name(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:  # noqa: BLE001
        return getattr(error, "error_code", type(error).__name__)
    raise AssertionError(f"{function.__name__} has raised nothing")


def use_mlflow():
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param, ViewType

    client = MlflowClient(URL)
    experiment = client.create_experiment("Prices")
    yield "create experiments", [experiment, client.create_experiment("people")]
    yield "repeat a name", error_name(client.create_experiment, "Prices")
    for operator in ("LIKE", "ILIKE"):
        yield operator, sorted(each.name for each in client.search_experiments(filter_string=f"name {operator} 'p%'"))

    def train(number):
        run = client.create_run(experiment, run_name=f"run {number}").info.run_id
        metrics = [Metric("loss", number / step, step, step) for step in range(1, 201)]
        client.log_batch(run, metrics, [Param("model", "Tree" if number % 2 else "tree")])
        client.set_terminated(run)
        return run

    def search(*arguments):
        return [each.info.run_name for each in client.search_runs([experiment], *arguments, order_by=["metrics.loss"])]

    with ThreadPoolExecutor(4) as pool:
        runs = list(pool.map(train, range(8)))
    yield "log from four threads", search()
    yield "filter runs", search("metrics.loss > 0.01 AND params.model LIKE 'T%'")
    yield "read a history", sum(sorted(each.value for each in client.get_metric_history(runs[1], "loss")))
    yield "change a parameter", error_name(client.log_param, runs[0], "model", "forest")
    client.log_metric(runs[0], "score", float("nan"))
    yield "log NaN", client.get_run(runs[0]).data.metrics["score"]
    client.delete_run(runs[2])
    yield "delete a run", search("", ViewType.DELETED_ONLY)
    client.delete_experiment(experiment)
    yield "delete an experiment", search()
    client.restore_experiment(experiment)
    yield "restore it", search()
    yield from use_mlflow_traces(experiment)


def use_mlflow_traces(experiment):
    """These steps need the two functions that MLflow defines on each connection."""
    from mlflow.entities import TraceInfo, TraceLocation, TraceState
    from mlflow.entities.trace_metrics import AggregationType, MetricAggregation, MetricViewType
    from mlflow.store.tracking.sqlalchemy_store import SqlAlchemyStore

    store = SqlAlchemyStore(URL, "artifacts")
    place = TraceLocation.from_experiment_id(experiment)
    for number, user in enumerate(["ann", "bob", "anna"], 1):
        store.start_trace(
            TraceInfo(f"tr-{number}", place, number, TraceState.OK, execution_duration=number**2, tags={"user": user})
        )
    traces, _ = store.search_traces(locations=[experiment], filter_string="tag.user RLIKE '^an+'")
    yield "RLIKE", [each.trace_id for each in traces]
    percentile = MetricAggregation(AggregationType.PERCENTILE, 75)
    yield (
        "percentile",
        store.query_trace_metrics([experiment], MetricViewType.TRACES, "latency", [percentile])[0].values,
    )
    yield "delete a trace", store.delete_traces(experiment, trace_ids=["tr-1"])


def use_optuna():
    import optuna

    def objective(trial):
        value = (trial.suggest_float("x", -5, 5) - 2) ** 2
        trial.report(value, 0)
        if trial.should_prune():
            raise optuna.TrialPruned
        return value

    study = optuna.create_study(storage=URL, study_name="first", sampler=optuna.samplers.TPESampler(seed=1))
    study.enqueue_trial({"x": 0.5})
    study.optimize(objective, n_trials=15)
    yield "optimize", study.best_params
    yield "prune", [each.state.name for each in study.trials]
    yield "repeat a name", error_name(lambda: optuna.create_study(storage=URL, study_name="first"))
    optuna.copy_study(from_study_name="first", from_storage=URL, to_storage=URL, to_study_name="second")
    copy = optuna.load_study(storage=URL, study_name="second")
    yield "copy a study", copy.best_value
    copy.optimize(lambda trial: trial.suggest_float("x", -5, 5), n_trials=20, n_jobs=4)
    yield "optimize in four threads", [each.number for each in copy.trials]
    optuna.delete_study(storage=URL, study_name="first")
    yield "delete a study", optuna.get_all_study_names(URL)


def use_jupyterhub():
    from jupyterhub import dbutil, orm, roles
    from sqlalchemy import delete

    dbutil.upgrade_if_needed(URL)
    db = orm.new_session_factory(URL)()
    for role in roles.get_default_roles():
        roles.create_role(db, role)
    ann = orm.User(name="ann", groups=[orm.Group(name="staff")])
    db.add_all([ann, orm.OAuthClient(identifier="jupyterhub")])
    db.commit()
    roles.grant_role(db, ann, "user")
    yield "grant a role", [each.name for each in ann.roles]
    token = ann.new_api_token()
    yield "find a token", orm.APIToken.find(db, token).user.name
    db.add(orm.User(name="ann"))
    yield "repeat a name", error_name(db.commit)
    db.rollback()

    # Only the foreign keys keep the next user, who gets the same id, from inheriting the token and the group.
    db.execute(delete(orm.User))
    db.add(orm.User(name="bob"))
    db.commit()
    yield "delete a user", orm.APIToken.find(db, token)
    db.close()
    bob = orm.User.find(db := orm.new_session_factory(URL)(), "bob")
    yield "open the database again", (bob.id, bob.groups, bob.roles)
    db.close()


if __name__ == "__main__":
    for step, result in {"mlflow": use_mlflow, "optuna": use_optuna, "jupyterhub": use_jupyterhub}[sys.argv[1]]():
        record(f"step {step}: {result}")
    record_tables()
