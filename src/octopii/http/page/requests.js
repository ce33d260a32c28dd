// Requests to the node. Their paths are relative, so the page works wherever it is mounted.

const REQUEST_SECONDS = 15; // longer than the node's own timeout, whose error says more

// `status` is that of the response, or 0 if there was none. `problem` is its body.
class RequestError extends Error {
  constructor(message, status = 0, problem = {}) {
    super(message);
    Object.assign(this, {status, problem, isDenied: status === 401 || status === 403});
  }
}

// Returns the JSON of the response, or throws a `RequestError` whose message is a sentence. With a `body`, it is a POST.
// With `isRaw`, the body and the result are JSON as text, in which large integers keep their digits.
async function request(path, {body, isRaw = false, seconds = REQUEST_SECONDS} = {}) {
  const post = body && {method: "POST", headers: {"Content-Type": "application/json"}, body: isRaw ? body : JSON.stringify(body)};
  let response, text, found;
  try {
    response = await fetch(path, {cache: "no-store", signal: AbortSignal.timeout(1000 * seconds), ...post});
    text = await response.text();
  } catch {
    throw new RequestError("The node's HTTP server cannot be reached.");
  }
  if (response.ok && isRaw) return text;
  try {
    found = JSON.parse(text);
  } catch {
    throw new RequestError(`The server answered with status ${response.status}, and not with JSON.`, response.status);
  }
  if (response.ok) return found;
  // The node's own text would warn that the call may have been applied.
  if (response.status === 504 && !body) throw new RequestError("The node could not answer in time.", response.status);
  const detail = typeof found?.detail === "string" ? found.detail : `the server answered with status ${response.status}`;
  throw new RequestError(sentence(detail), response.status, found ?? {});
}
