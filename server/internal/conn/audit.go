package conn

import (
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

// The methods of authentication, as the audit log names them.
const (
	byPassword    = "password"
	byCertificate = "certificate"
	byToken       = "token"
	bySSO         = "oidc"
)

// auditFailure records a failed authentication in the audit log, without waiting. user must be empty unless that user
// is known to exist, and err must not quote the credentials, because either could reveal a secret.
func (c *Conn) auditFailure(method, user string, err error) {
	c.audit(audit.Access{Class: audit.FailedAuthentication, Method: method, User: user, Error: errcode.Of(err).Message})
}

// auditSuccess records in the audit log that the client has proved its identity, without waiting.
func (c *Conn) auditSuccess(id *auth.Identity) {
	a := audit.Access{Class: audit.Authentication, Method: byPassword, User: id.Name, Token: id.TokenID()}
	switch {
	case id.Certified:
		a.Method = byCertificate
	case a.Token != "":
		a.Method = byToken
	case strings.HasPrefix(id.Name, api.SSOPrefix):
		a.Method = bySSO
	}
	c.audit(a)
}

func (c *Conn) audit(a audit.Access) {
	if c.server.Users.AuthRequired() {
		a.Client = c.RemoteAddr().String()
		c.server.Audit.Add(a)
	}
}
