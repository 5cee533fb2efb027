package broker

import (
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
)

// The Check methods below take the place of those of the embedded Authorizer, so that no request can forget to record a
// refusal in the audit log.

// CheckTopic is [auth.Authorizer.CheckTopic], and records a refusal.
func (c *Caller) CheckTopic(p api.Permission, topic string) error {
	return c.AuditCheck(c.Authorizer.CheckTopic(p, topic), p, api.TopicResource, topic)
}

// CheckGroup is [auth.Authorizer.CheckGroup], and records a refusal.
func (c *Caller) CheckGroup(p api.Permission, group string) error {
	return c.AuditCheck(c.Authorizer.CheckGroup(p, group), p, api.GroupResource, group)
}

// CheckTransactionalID is [auth.Authorizer.CheckTransactionalID], and records a refusal.
func (c *Caller) CheckTransactionalID(p api.Permission, id string) error {
	return c.AuditCheck(c.Authorizer.CheckTransactionalID(p, id), p, api.TransactionResource, id)
}

// CheckSubject is [auth.Authorizer.CheckSubject], and records a refusal.
func (c *Caller) CheckSubject(p api.Permission, subject string) error {
	return c.AuditCheck(c.Authorizer.CheckSubject(p, subject), p, api.SubjectResource, subject)
}

// CheckCluster is [auth.Authorizer.CheckCluster], and records a refusal.
func (c *Caller) CheckCluster(p api.Permission) error {
	return c.AuditCheck(c.Authorizer.CheckCluster(p), p, api.ClusterResource, api.ClusterName)
}

// CheckWriter is [auth.Authorizer.CheckWriter], and records a refusal.
func (c *Caller) CheckWriter() error {
	return c.AuditCheck(c.Authorizer.CheckWriter(), api.PermissionIdempotentWrite, api.ClusterResource, api.ClusterName)
}

// CheckAdministrator is [auth.Authorizer.CheckAdministrator], and records a refusal.
func (c *Caller) CheckAdministrator() error {
	return c.AuditRefusal(c.Authorizer.CheckAdministrator(), "administer", api.ClusterPattern)
}

// CheckMonitor is [auth.Authorizer.CheckMonitor], and records a refusal.
func (c *Caller) CheckMonitor() error {
	return c.AuditRefusal(c.Authorizer.CheckMonitor(), "monitor", api.ClusterPattern)
}

// CheckChange is [auth.Authorizer.CheckChange], and records a refusal.
func (c *Caller) CheckChange(change auth.UserChange, id *auth.Identity) error {
	err := c.Authorizer.CheckChange(change, id)
	if err == nil {
		return nil
	}
	return c.AuditRefusal(err, change.Event(), audit.DescribeAttrs(change.Attrs()))
}

// BeginFiltering stops recording refusals until EndFiltering. It is for checks that only leave hidden items out of a
// response, and so do not mean that the client has asked for anything forbidden.
func (c *Caller) BeginFiltering() { c.filtering++ }

// EndFiltering undoes one call of [Caller.BeginFiltering].
func (c *Caller) EndFiltering() { c.filtering-- }

// AuditCheck returns err, the result of checking a permission, and records it unless it is nil.
func (c *Caller) AuditCheck(err error, p api.Permission, t api.ResourceType, name string) error {
	if err == nil {
		return nil
	}
	return c.AuditRefusal(err, p.String(), api.Pattern{Type: t, Name: name}.String())
}

// AuditRefusal returns err, and records it if it has refused an authenticated client. A handler calls it for a
// refusal that does not come from one of the Check methods.
func (c *Caller) AuditRefusal(err error, operation, resource string) error {
	if err != nil && c.Err == nil && c.filtering == 0 && c.Auditing() {
		c.broker.Audit.Count(c.AuditAuthor(), audit.Refusal, operation, resource)
	}
	return err
}
