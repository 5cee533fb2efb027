package idp

import (
	"fmt"
	"os/exec"
	"testing"
	"time"

	"github.com/zue-log/zue/tests/harness"
)

// mockScript makes oauth2-mock-server as strict as a real provider: it requires PKCE and the client secret, and accepts
// each refresh token only once.
const mockScript = `
const [program, port, lifetime] = process.argv.slice(1);
const { realpathSync } = await import("node:fs");
const { OAuth2Server } = await import(new URL("index.js", "file://" + realpathSync(program)));
const server = new OAuth2Server();
await server.issuer.keys.generate("RS256");
const credentials = (request) => atob(request.headers.authorization?.slice("Basic ".length) ?? "").split(":");
const refreshTokens = new Set();
server.service.on("beforeTokenSigning", ({ payload }, request) => {
  payload.sub ??= credentials(request)[0];
  payload.aud ??= "zue";
  Object.assign(payload, { groups: ["payments"], exp: payload.iat + Number(lifetime) });
});
server.service.on("beforeResponse", (response, request) => {
  const { grant_type, code_verifier, refresh_token } = request.body;
  if (!code_verifier && !refreshTokens.delete(refresh_token) && credentials(request)[1] !== "secret") {
    return Object.assign(response, { statusCode: 400, body: { error: "invalid_grant" } });
  }
  if (response.body.refresh_token) refreshTokens.add(response.body.refresh_token);
  response.body.expires_in = Number(lifetime);
  console.log("granted", grant_type);
});
server.issuer.url = "http://127.0.0.1:" + port;
await server.start(Number(port), "127.0.0.1");
console.log("started");
`

// StartMock runs oauth2-mock-server until the test ends. It logs in each person as johndoe without asking, and each
// program whose secret is "secret" under its client id. For each token, it prints "granted" and the grant type.
func StartMock(t testing.TB, lifetime time.Duration) (issuer string, p *harness.Process) {
	t.Helper()
	program, err := exec.LookPath("oauth2-mock-server")
	if err != nil {
		harness.Missing(t, "oauth2-mock-server is not installed: npm install --global oauth2-mock-server@8.2.0")
	}
	port := fmt.Sprint(harness.FreePorts(t, 1)[0])
	p = harness.Start(t, exec.Command("node", "--input-type=module", "--eval", mockScript,
		program, port, fmt.Sprint(lifetime.Seconds())))
	p.Await("started")
	return "http://127.0.0.1:" + port, p
}
