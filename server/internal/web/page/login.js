// Logs in with a password or with the identity provider, and keeps the tokens until the tab is closed.

import { Problem } from "./api.js";
import { $, el, patch, template } from "./dom.js";

const timeout = 15e3;
const redirectURI = new URL(".", location.href).href;
const never = new Promise(() => {});

const load = (key) => JSON.parse(sessionStorage.getItem(key));
const save = (key, value) => sessionStorage.setItem(key, JSON.stringify(value));
const utf8 = (text) => new TextEncoder().encode(text);
const base64 = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes)));
const base64URL = (bytes) => base64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const random = () => base64URL(crypto.getRandomValues(new Uint8Array(32)));

export const loggedIn = () => load("tokens") !== null;

// passwordUser returns the name of a user who has logged in with a password, and otherwise undefined.
export const passwordUser = () => load("tokens")?.user;

export const basicAuthorization = (user, password) => "Basic " + base64(utf8(`${user}:${password}`));

// renewal is the running request for new tokens. All callers share it, because a refresh token may work only once.
let renewal;

// authorizedFetch is fetch with the user's token. If the user has to log in, it shows the login page and never returns.
export async function authorizedFetch(url, options = {}) {
  const attempt = (tokens) => {
    const headers = { ...options.headers, "Zue-Console": "1" };
    if (tokens) headers.Authorization = "Bearer " + tokens.access_token;
    return fetch(url, { ...options, headers });
  };
  if (options.headers?.Authorization) return attempt(null); // a mistyped password must not end the session
  const tokens = load("tokens");
  let response = await attempt(tokens);
  if (response.status === 401 && tokens?.refresh_token) {
    const alreadyRenewed = load("tokens")?.access_token !== tokens.access_token;
    if (!alreadyRenewed) {
      renewal ??= renewTokens(tokens.refresh_token).finally(() => (renewal = null));
      await renewal;
    }
    response = await attempt(load("tokens"));
  }
  if (response.status !== 401) return response;
  const { detail } = await response.json().catch(() => ({}));
  return showLogin(tokens ? detail : "");
}

/**
 * renewTokens ends the session only if the provider refuses the token. After other failures it throws a Problem, and the next
 * request tries again.
 * @param {string} refresh_token
 */
async function renewTokens(refresh_token) {
  const { token_endpoint, client_id } = await fetchJSON("login").catch((error) => Promise.reject(new Problem({ detail: error.message })));
  await requestTokens({ token_endpoint, client_id }, { grant_type: "refresh_token", refresh_token }).catch((error) => {
    if (error.refused) return showLogin(error.message);
    const detail = `the identity provider has failed (${error.message}): the console keeps trying to renew your login`;
    throw new Problem({ detail, status: 401 });
  });
}

async function fetchJSON(address, options) {
  const url = new URL(address, location.href);
  const response = await fetch(url, { ...options, signal: AbortSignal.timeout(timeout) }).catch(() => {
    throw new Error(`${url.host} does not respond, or does not allow requests from ${location.origin}`);
  });
  const body = await response.json().catch(() => null);
  if (response.ok && body) return body;
  const reason = body?.detail ?? body?.error_description ?? body?.error;
  const error = new Error(reason ?? `${url.host} responded with ${response.status} and no data`);
  throw Object.assign(error, { refused: [400, 401, 403].includes(response.status) && Boolean(body?.error) });
}

async function requestTokens({ token_endpoint, client_id }, grant) {
  const body = new URLSearchParams({ ...grant, client_id });
  const { access_token, refresh_token = grant.refresh_token } = await fetchJSON(token_endpoint, { method: "POST", body });
  if (!access_token) throw new Error("the response has no token");
  save("tokens", { access_token, refresh_token });
}

// endSession shows the login page with a confirmation, even if a refused request has just opened that page.
export function endSession(message) {
  showLogin();
  patch($("#login .problem"));
  $("#login h1").after(el("p", { class: "good", role: "status" }, message));
}

// showLogin replaces the console with the login page. Its result never settles, because a login reloads the page.
function showLogin(reason) {
  if ($("#login")) return never;
  sessionStorage.removeItem("tokens");
  for (const dialog of document.querySelectorAll("dialog")) dialog.remove();
  $("#content").after(template("login-page"));
  const report = (error) => patch($("#login .problem"), error.message);
  if (reason) report(new Error(reason));
  $("#login input").focus();
  $("#login form").onsubmit = (event) => {
    event.preventDefault();
    logInWithPassword(event.target.elements).catch(report);
  };
  fetchJSON("login").then(({ client_id, issuer }) => {
    if (!client_id) return;
    const onclick = () => goToProvider().catch(report);
    Object.assign($("#sso"), { hidden: false, textContent: `Log in with ${new URL(issuer).hostname}`, onclick });
  }, report);
  return never;
}

async function logInWithPassword({ user, password }) {
  const headers = { Authorization: basicAuthorization(user.value, password.value), "Zue-Console": "1" };
  save("tokens", { ...(await fetchJSON("login", { method: "POST", headers })), user: user.value });
  location.reload();
}

// goToProvider begins the authorization code flow with PKCE (RFC 7636).
async function goToProvider() {
  const { authorization_endpoint, client_id, scope, audience } = await fetchJSON("login");
  if (!authorization_endpoint) throw new Error("this node has not reached the identity provider: see its log output");
  const pending = { state: random(), verifier: random(), hash: location.hash };
  save("pending", pending);
  const parameters = {
    response_type: "code", client_id, scope, audience, redirect_uri: redirectURI, state: pending.state,
    code_challenge: base64URL(await crypto.subtle.digest("SHA-256", utf8(pending.verifier))),
    code_challenge_method: "S256",
  };
  // The provider would otherwise log in the previous user again, without asking.
  if (load("loggedOut")) parameters.prompt = "login";
  const url = new URL(authorization_endpoint);
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  location.assign(url);
}

// finishLogin redeems the code with which the provider has sent the browser back, if there is one.
export async function finishLogin() {
  const { state, code, error, error_description } = Object.fromEntries(new URLSearchParams(location.search));
  if (!state) return;
  const pending = load("pending");
  sessionStorage.removeItem("pending");
  history.replaceState(null, "", redirectURI + (pending?.hash ?? ""));
  if (state !== pending?.state) return; // another site may be trying to log this browser in as its own user
  if (error) return showLogin(error_description ?? error);
  const grant = { grant_type: "authorization_code", code, code_verifier: pending.verifier, redirect_uri: redirectURI };
  await fetchJSON("login").then((provider) => requestTokens(provider, grant)).catch((failure) => showLogin(failure.message));
}

export async function logOut() {
  await renewal?.catch(() => {}); // it would save its tokens again
  sessionStorage.removeItem("tokens");
  save("loggedOut", true);
  history.replaceState(null, "", redirectURI); // the next user may not be allowed to see this page
  location.reload();
}
