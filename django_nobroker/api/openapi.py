"""The OpenAPI document, built from the declarations that also validate requests."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from .. import __version__
from .endpoints import Endpoint, Router
from .fields import JOB_ID
from .serializers import COUNTS, STATES

Schema = dict[str, Any]

INTEGER = {"type": "integer"}
STRING = {"type": "string"}
TRUE = {"type": "boolean", "const": True}
TIME = {"type": "string", "format": "date-time"}
TIME_OR_NULL = {"type": ["string", "null"], "format": "date-time"}


def _object(optional: Schema | None = None, /, **required: Schema) -> Schema:
    return {
        "type": "object",
        "properties": required | (optional or {}),
        "required": list(required),
        "additionalProperties": False,
    }


def _job(**more: Schema) -> Schema:
    return _object(
        {"payload": STRING, "payload_base64": STRING},
        id=INTEGER,
        queue=STRING,
        priority=INTEGER,
        max_attempts=INTEGER,
        lease_until=TIME_OR_NULL,
        created_at=TIME,
        last_error=STRING,
        **more,
    )


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _content(schema: Schema) -> Schema:
    return {"content": {"application/json": {"schema": schema}}}


SCHEMAS = {
    "ClaimedJob": _job(attempt=INTEGER, token=STRING),
    "Enqueued": _object(id=INTEGER),
    "Error": _object(error=STRING),
    "Extended": _object(lease_until=TIME),
    "Failed": _object({"run_at": TIME}, state={"enum": ["ready", "dead"]}),
    "Health": _object(ok=TRUE, version=STRING, format_version=INTEGER),
    "Job": _job(state={"enum": [*STATES]}, attempts=INTEGER, run_at=TIME, updated_at=TIME),
    "Jobs": _object(jobs={"type": "array", "items": _ref("Job")}),
    "OK": _object(ok=TRUE),
    "OpenAPI": {"type": "object"},
    "Purged": _object(deleted=INTEGER),
    "Queue": _object(queue=STRING, oldest_due=TIME_OR_NULL, **dict.fromkeys(COUNTS, INTEGER)),
    "Retried": _object(retried=INTEGER),
    "Stats": _object(queues={"type": "array", "items": _ref("Queue")}),
}


def document(router: Router, base_url: str) -> Schema:
    """Return the description of all endpoints."""
    return {
        "openapi": "3.1.0",
        "info": {"title": "django-nobroker", "version": __version__},
        "servers": [{"url": base_url}],
        "paths": {
            "/" + path.replace("<id>", "{id}"): {
                method.lower(): _operation(endpoint) for method, endpoint in endpoints.items()
            }
            for path, endpoints in router.paths.items()
        },
        "components": {
            "schemas": SCHEMAS,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(endpoint: Endpoint) -> Schema:
    operation: Schema = {
        "operationId": endpoint.handler.__name__,
        "summary": endpoint.handler.__doc__ or "",
        "security": [{"token": [endpoint.right]}] if endpoint.right else [],
        "parameters": [],
        "responses": _responses(endpoint),
    }
    if "<id>" in endpoint.path:
        parameter = {"name": "id", "in": "path", "required": True, "schema": JOB_ID.schema}
        operation["parameters"].append(parameter)
    schemas = {name: field.schema for name, field in endpoint.fields.items()}
    if endpoint.method != "POST":
        for name, schema in schemas.items():
            operation["parameters"].append({"name": name, "in": "query", "schema": schema})
    elif schemas:
        required = {name: schemas.pop(name) for name in endpoint.required}
        optional = {name: {"anyOf": [one, {"type": "null"}]} for name, one in schemas.items()}
        body = _object(optional, **required)
        operation["requestBody"] = {"required": bool(required), **_content(body)}
    return operation


def _responses(endpoint: Endpoint) -> Schema:
    errors = [400, 401, 403, 503] if endpoint.right else []
    if "<id>" in endpoint.path:
        errors.append(404)
    if endpoint.method == "POST":
        errors += [411, 413]
    bodies = {**dict.fromkeys(errors, "Error"), **endpoint.returns}
    return {
        str(status): {"description": HTTPStatus(status).phrase}
        | (_content(_ref(name)) if name else {})
        for status, name in sorted(bodies.items())
    }
