// Requests to the private listener. Paths are relative, so that a proxy may serve it below a prefix.

/** The token stays with this tab, and is sent only in a header. That is not `Authorization`, which a proxy's login needs. */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem('token');
  else sessionStorage.setItem('token', token);
}

export const hasToken = () => sessionStorage.getItem('token') !== null;

/** The JSON answer. A refusal throws an error with the relay's text and `status`. */
export async function ask(method, path, body) {
  // A page's own address may hold the proxy's login, which `fetch` refuses.
  const response = await fetch(new URL(path, location.origin + location.pathname), {
    method,
    headers: { 'X-Drover-Token': sessionStorage.getItem('token') },
    body: body && JSON.stringify(body),
    cache: 'no-store',
    signal: AbortSignal.timeout(30_000),
  }).catch(() => {
    throw new Error('The relay does not answer.');
  });
  const text = await response.text();
  if (!response.ok) {
    throw Object.assign(new Error(text.trim() || `The relay answered ${response.status}.`), { status: response.status });
  }
  return JSON.parse(text);
}

/** A GET with those parameters that are not empty. */
export function list(path, parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return ask('GET', `${path}?${given.map(([name, value]) => `${name}=${encodeURIComponent(value)}`).join('&')}`);
}

/** Browsers and proxies decode and resolve what is in a path, so an unusual name goes into the query. */
export const pathOf = (name) => (/^\w[\w.-]*$/.test(name) ? `workspaces/${name}` : `workspaces/-?workspace=${encodeURIComponent(name)}`);

/** Wraps a request so that only the answer to its latest use is shown. `show` gets the answer. */
export function latest(request, show) {
  let uses = 0;
  return async () => {
    const use = ++uses;
    const answer = await request();
    if (use === uses) show(answer);
  };
}
