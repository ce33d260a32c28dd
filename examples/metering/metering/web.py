"""The web front. It keeps no state, so you can run any number of processes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Header, Path, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from octopii import Client, OctopiiError
from pydantic import BaseModel, Field

from metering.invoices import MAX_TENANT_CHARACTERS, Invoice
from metering.meter import MAX_UNITS, Meter, Usage
from metering.responses import error_response

# FastAPI does not read the Meta of the class, so this module repeats those bounds. Otherwise, bad input would get 500.
Tenant = Annotated[str, Path(pattern="^[a-z0-9-]+$", max_length=MAX_TENANT_CHARACTERS)]
# Octopii allows 255 characters, and the tenant takes some of them.
IdempotencyKey = Annotated[str, Header(min_length=1, max_length=200)]


class Plan(BaseModel):
    """What a tenant may use in each month."""

    quota: int = Field(ge=0, le=MAX_UNITS)


class Report(BaseModel):
    """What a tenant is about to use."""

    units: int = Field(ge=1, le=MAX_UNITS)


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, Client]]:
    """Open one client for all requests. It finds the cluster in OCTOPII_CLUSTER."""
    async with Client() as client:
        yield {"client": client}


async def get_client(request: Request) -> Client:
    """Return the client of `lifespan`."""
    client: Client = request.state.client
    return client


Cluster = Annotated[Client, Depends(get_client)]

app = FastAPI(title="Metering", lifespan=lifespan)


@app.exception_handler(OctopiiError)
async def handle_error(_request: Request, error: OctopiiError) -> Response:
    """Answer a request whose call has failed."""
    return error_response(error)


@app.exception_handler(RequestValidationError)
async def handle_bad_input(_request: Request, error: RequestValidationError) -> Response:
    """Say what is wrong. FastAPI's own handler repeats the input, and fails if that is NaN."""
    detail = [{key: problem[key] for key in ("loc", "msg", "type")} for problem in error.errors()]
    return JSONResponse({"detail": detail}, 422)


@app.put("/tenants/{tenant}", status_code=204)
async def set_plan(client: Cluster, tenant: Tenant, plan: Plan) -> None:
    """Create a tenant, or change its quota. Repeating this does no harm, so it needs no idempotency key."""
    await client.call(Meter.set_quota, tenant, plan.quota)


@app.post("/tenants/{tenant}/usage")
async def record_usage(client: Cluster, tenant: Tenant, report: Report, idempotency_key: IdempotencyKey) -> Usage:
    """Count units once, however often the request is repeated."""
    # All callers share the cluster's idempotency keys, and two tenants may choose the same key.
    record = Meter.record.options(idempotency_key=f"{tenant}/{idempotency_key}")
    return await client.call(record, tenant, report.units)


@app.get("/tenants/{tenant}/usage")
async def get_usage(client: Cluster, tenant: Tenant) -> Usage:
    """Return the usage of this month."""
    return await client.call(Meter.usage, tenant)


@app.get("/tenants/{tenant}/invoices")
async def list_invoices(client: Cluster, tenant: Tenant) -> list[Invoice]:
    """Return the invoices of past months."""
    return await client.call(Meter.list_invoices, tenant)
