//go:build upgrade

package upgrade

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	tenantPrefix = "tenant-"
	// liveTenants is the number of tenants that exist at a time. The first one is never removed.
	liveTenants = 20
)

// tenants adds and removes tenants, each of which has a user, an ACL, a token, a quota and a schema. It uses HTTP, so
// that followers forward the changes, and so that no client library repeats a change whose outcome is unknown.
type tenants struct {
	added, removed int    // numbers of tenants
	facts          *facts // with names such as "token of tenant-7"
	audited        map[auditEvent]bool
	// lost is set if a deletion has shown that its fact was already gone, which no later check could notice.
	lost error
}

// auditEvent is a change of a user that must be in the audit log.
type auditEvent struct{ event, user string }

// tenantChange is a request that creates or deletes a fact.
type tenantChange struct {
	request
	fact  string        // such as "token"
	value func() string // returns the fact's value after the response; nil for a deletion
	event string        // if not empty, the name under which the change must be in the audit log
}

func (w *workload) addTenants() {
	w.tenants = &tenants{facts: newFacts(), audited: map[auditEvent]bool{}}
	audit, err := w.admin.Topic(w.t.Context(), wire.AuditTopic)
	require.NoError(w.t, err)
	w.topics[wire.AuditTopic] = audit
	w.addTask("changes of users, ACLs, tokens, quotas and schemas", changer, 1, func(ctx context.Context) error {
		added := w.tenants.addOne(ctx, w.sendToAny)
		removed := w.tenants.removeOldest(ctx, w.sendToAny)
		return errors.Join(added, removed)
	})
	w.addChecker("tenants", func(c *contents) error {
		return errors.Join(w.tenants.lost, w.tenants.facts.check(c.tenants))
	})
	w.addChecker("audit log", w.tenants.checkAuditLog)
}

func (t *tenants) addOne(ctx context.Context, send sender) error {
	name := tenantPrefix + strconv.Itoa(t.added)
	t.added++
	return t.apply(ctx, send, name, additions(name))
}

// removeOldest removes a tenant if there are too many.
func (t *tenants) removeOldest(ctx context.Context, send sender) error {
	if t.added-t.removed <= liveTenants {
		return nil
	}
	t.removed++ // which skips tenant 0
	name := tenantPrefix + strconv.Itoa(t.removed)
	return t.apply(ctx, send, name, removals(name, t.facts.values[factName("token", name)]))
}

func factName(fact, tenant string) string { return fact + " of " + tenant }

func (t *tenants) apply(ctx context.Context, send sender, tenant string, changes []tenantChange) error {
	var errs []error
	for _, change := range changes {
		name := factName(change.fact, tenant)
		err := send(ctx, change.request)
		refusal, isRefused := errors.AsType[*problem](err)
		if isRefused && refusal.Status == http.StatusNotFound && t.facts.values[name] != "" {
			t.lost = fmt.Errorf("the %s was gone before its deletion: %w", name, err)
		}
		value := ""
		if change.value != nil {
			value = change.value()
		}
		t.facts.set(name, value, err)
		if err == nil && change.event != "" {
			t.audited[auditEvent{change.event, tenant}] = true
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func additions(name string) []tenantChange {
	const byteRate = 1 << 20
	var token api.CreatedToken
	var registered struct{ Registered struct{ ID int32 } }
	// About 200 schemas of this size fill a node's cache of parsed schemas. If that took longer than the warm-up of
	// TestSoak, it would look like a leak.
	doc := name + strings.Repeat(".", 8<<10)
	schema := fmt.Sprintf(`{"type":"record","name":"Order","doc":%q,"fields":[{"name":"id","type":"long"}]}`, doc)
	return []tenantChange{{
		request: request{method: "POST", path: "/v1/users", body: object{"user": name, "password": password}},
		fact:    "user", value: func() string { return name }, event: "user added",
	}, {
		request: request{method: "POST", path: "/v1/acls", body: tenantACL(name)},
		fact:    "ACL", value: func() string { return "read " + name + ".*" },
	}, {
		request: request{method: "POST", path: "/v1/users/" + name + "/tokens", body: object{}, result: &token},
		fact:    "token", value: func() string { return token.ID },
	}, {
		request: setQuota(name, byteRate),
		fact:    "quota", value: func() string { return strconv.Itoa(byteRate) },
	}, {
		request: request{
			method: "POST", path: "/v1/subjects/" + name + "/versions", body: object{"schema": schema},
			result: &registered,
		},
		fact: "schema", value: func() string { return fmt.Sprint(registered.Registered.ID, " ", schema) },
	}}
}

func removals(name, tokenID string) []tenantChange {
	changes := []tenantChange{
		{fact: "schema", request: request{method: "DELETE", path: "/v1/subjects/" + name}},
		{fact: "schema", request: request{method: "DELETE", path: "/v1/subjects/" + name + "?permanent=true"}},
		{fact: "quota", request: setQuota(name, 0)},
		{fact: "ACL", request: request{method: "POST", path: "/v1/acls/delete", body: tenantACL(name)}},
	}
	if tokenID != "" { // otherwise, the response to the token's creation was lost
		revoke := request{method: "DELETE", path: "/v1/users/" + name + "/tokens/" + tokenID}
		changes = append(changes, tenantChange{fact: "token", request: revoke})
	}
	deleteUser := request{method: "DELETE", path: "/v1/users/" + name}
	return append(changes, tenantChange{fact: "user", request: deleteUser, event: "user deleted"})
}

func tenantACL(name string) object {
	return object{"principal": "User:" + name, "acls": []object{{"permission": "read", "on": name + ".*"}}}
}

func setQuota(user string, byteRate int) request {
	quota := object{"user": user, "name": api.ProducerByteRate, "value": byteRate}
	return request{method: "POST", path: "/v1/quotas", body: object{"quotas": []object{quota}}}
}

// readTenants returns the facts about all tenants.
func readTenants(ctx context.Context, cl *client.Client) (map[string]string, error) {
	found := map[string]string{}
	add := func(fact, tenant, value string) {
		if strings.HasPrefix(tenant, tenantPrefix) {
			found[factName(fact, tenant)] += value // if a fact exists twice, its value is wrong
		}
	}
	users, err := cl.Users(ctx)
	if err != nil {
		return nil, err
	}
	for _, user := range users {
		add("user", user.Name, user.Name)
		for _, acl := range user.ACLs {
			add("ACL", user.Name, acl.Permission.String()+" "+acl.Pattern)
		}
		for _, token := range user.Tokens {
			add("token", user.Name, token.ID)
		}
	}
	quotas, err := client.Call(ctx, cl, api.ListQuotas, api.None{})
	if err != nil {
		return nil, err
	}
	for _, quota := range quotas.Quotas {
		add("quota", quota.User, fmt.Sprint(quota.Value))
	}
	subjects, err := client.Call(ctx, cl, api.ListSubjects, api.SubjectQuery{Search: tenantPrefix, Deleted: true})
	if err != nil {
		return nil, err
	}
	for _, subject := range subjects.Subjects {
		// A fault can leave a subject soft-deleted, and then its only version can be found only by its number.
		only := api.VersionQuery{Subject: subject.Name, Version: 1, Deleted: true}
		schema, err := client.Call(ctx, cl, api.GetSchemaVersion, only)
		if err != nil {
			return nil, err
		}
		add("schema", subject.Name, fmt.Sprint(schema.ID, " ", schema.Text))
	}
	return found, nil
}

// checkAuditLog requires a record for each user that was added or deleted.
func (t *tenants) checkAuditLog(c *contents) error {
	found := map[auditEvent]bool{}
	for _, r := range c.topics[wire.AuditTopic] {
		var entry struct {
			Event   string
			Details struct{ User string }
		}
		if err := json.Unmarshal([]byte(r.value), &entry); err != nil {
			return fmt.Errorf("%+v: %w", r.position, err)
		}
		found[auditEvent{entry.Event, entry.Details.User}] = true
	}
	for e := range t.audited {
		if !found[e] {
			return fmt.Errorf("there is no record %q for %s", e.event, e.user)
		}
	}
	return nil
}
