package security_test

import (
	"cmp"
	"fmt"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/tests/harness/reference"
)

// matrixRow says which permissions a request needs. Its texts can have variables, such as $topic, each of which stands
// for a new resource: see matrixFixture.create.
type matrixRow struct {
	name string
	// needs has the alternatives. Each is public, anyUser, or a list such as "read $topic, role zue-monitor".
	needs   []string
	request string // usually JSON

	condition, listed, revealed, failure string
	first                                *matrixRow
	frameType                            reflect.Type
}

const (
	public  = "none, not even authentication"
	anyUser = "none"
)

func row(name, needs, request string) matrixRow {
	return matrixRow{name: name, needs: []string{needs}, request: request}
}

// or adds other permissions that are also enough.
func (r matrixRow) or(needs string) matrixRow {
	r.needs = append(r.needs, needs)
	return r
}

// when tells the reader of the reference page how the row differs from others for the same request.
func (r matrixRow) when(condition string) matrixRow {
	r.condition = condition
	return r
}

// lists says that a missing permission need not cause an error, but keeps text out of the response.
func (r matrixRow) lists(text string) matrixRow {
	r.listed = text
	return r
}

// reveals allows the response to name a resource on which the user has no permission.
func (r matrixRow) reveals(variable string) matrixRow {
	r.revealed = variable
	return r
}

// thenFails says that the request passes the permission checks, but then fails with an error that contains text.
func (r matrixRow) thenFails(text string) matrixRow {
	r.failure = text
	return r
}

// after sends another request on the same connection first, and ignores its response.
func (r matrixRow) after(first matrixRow) matrixRow {
	r.first = &first
	return r
}

// TestPermissionMatrix sends each request with exactly the permissions of its row, and without each one of them.
func TestPermissionMatrix(t *testing.T) {
	t.Parallel()
	for _, way := range []struct {
		name string
		rows []matrixRow
		send matrixSender
	}{
		{"kafka", kafkaRows, (*matrixClient).sendKafka},
		{"frame", frameRows, (*matrixClient).sendFrame},
		{"route", routeRows, (*matrixClient).sendToRoute},
		{"call", operationRows, (*matrixClient).sendCall},
		{"http", operationRows, (*matrixClient).sendOverHTTP},
		{"forwarded", slices.Concat(operationRows, internalRows), (*matrixClient).sendForwarded},
	} {
		t.Run(way.name, func(t *testing.T) {
			t.Parallel()
			s := startMatrixServer(t)
			for _, r := range way.rows {
				for _, needs := range r.needs {
					t.Run(r.name, func(t *testing.T) {
						trial := matrixTrial{s.newFixture(t), r, way.send}
						trial.run(needs)
					})
				}
			}
		})
	}
}

// matrixTrial tries one row in one protocol.
type matrixTrial struct {
	*matrixFixture
	matrixRow
	send matrixSender
}

// run sends the request that must be served last, because it may delete the resources.
func (x *matrixTrial) run(list string) {
	stranger := x.connect(x.t, "")
	if list == public {
		x.requireServed(x.try(stranger, nil))
		return
	}
	require.Equal(x.t, outcomeUnauthenticated, x.try(stranger, nil).outcome)
	var needs []string
	if list != anyUser {
		needs = strings.Split(x.expand(list), ", ")
		x.requireRefused(nil)
	}
	for i, need := range needs {
		others := slices.Delete(slices.Clone(needs), i, i+1)
		if len(others) > 0 {
			x.requireRefused(others)
		}
		x.requireRefused(append(others, x.allPermissionsBut(need, needs)...))
		if !strings.HasPrefix(need, "role ") {
			x.requireRefused(append([]string{"deny " + need}, needs...))
		}
	}
	x.requireServed(x.try(x.user, needs))
}

// allPermissionsBut returns wildcard permissions for everything, except for those that imply missing, which is one of
// needs, or that imply what only the row's other alternatives need.
func (x *matrixTrial) allPermissionsBut(missing string, needs []string) []string {
	all := []string{"role " + api.MonitorRole}
	for _, pattern := range []string{"*", "group:*", "transaction:*", "subject:*", api.ClusterPattern} {
		for _, permission := range api.ParsePattern(pattern).Type.Permissions() {
			all = append(all, fmt.Sprint(permission, " ", pattern))
		}
	}
	for need := range strings.SplitSeq(x.expand(strings.Join(x.needs, ", ")), ", ") {
		if need == missing || !slices.Contains(needs, need) {
			all = slices.DeleteFunc(all, func(wide string) bool { return permissionImplies(wide, need) })
		}
	}
	return all
}

// permissionImplies reports whether a permission such as "read *" includes one such as "describe orders".
func permissionImplies(wide, narrow string) bool {
	implied := map[string]string{
		"read": "describe", "write": "describe", "delete": "describe", "alter": "describe",
		"alter-configs": "describe-configs",
	}
	w, n := strings.Fields(wide), strings.Fields(narrow)
	pattern, resource := api.ParsePattern(w[1]), api.ParsePattern(n[1])
	return pattern.Type == resource.Type && pattern.Matches(resource.Name) && (w[0] == n[0] || implied[w[0]] == n[0])
}

// try sends the request with the given permissions, and checks that the response leaks no names.
func (x *matrixTrial) try(c *matrixClient, permissions []string) matrixResponse {
	r := x.resolve(x.matrixRow)
	x.setPermissions(permissions)
	if r.first != nil {
		x.send(c, x.t, x.resolve(*r.first))
	}
	response := x.send(c, x.t, r)

	held := strings.Join(permissions, " ")
	if strings.Contains(held, "*") || strings.Contains(held, "role ") || strings.Contains(held, api.ClusterPattern) {
		return response // such permissions may show the names of all teams
	}
	known := r.name + r.request + held
	if response.outcome == outcomeServed {
		known += r.revealed
	} else if strings.Contains(held, "group:") {
		known += x.values["dead"] // a refusal tells the users of a group which permission they are missing
	}
	for _, name := range fixtureName.FindAllString(response.text, -1) {
		require.Contains(x.t, known, name, "with %q, the response leaks a name: %.2000s", permissions, response.text)
	}
	return response
}

func (x *matrixTrial) requireRefused(permissions []string) {
	x.takeAuditedRefusals()
	response := x.try(x.user, permissions)
	if x.listed != "" && response.outcome == outcomeServed {
		require.NotContains(x.t, response.text, x.expand(x.listed), "with %q", permissions)
		return
	}
	require.Equal(x.t, outcomeForbidden, response.outcome, "with %q: %.2000s", permissions, response.text)
	require.NotEmpty(x.t, x.takeAuditedRefusals(), "with %q, the refusal is not in the audit log", permissions)
}

// takeAuditedRefusals returns the refusals that the server has counted for the audit log since the last call.
func (x *matrixTrial) takeAuditedRefusals() []audit.Record {
	tally := &x.node.Instance().Broker.Audit.Tally
	tally.EndWindow()
	return slices.DeleteFunc(tally.Take(1), func(r audit.Record) bool { return r.Outcome != audit.Denied })
}

func (x *matrixTrial) requireServed(response matrixResponse) {
	want := outcomeServed
	if x.failure != "" {
		want = outcomeFailed
	}
	require.Equal(x.t, want, response.outcome, "%.2000s", response.text)
	require.Contains(x.t, response.text, cmp.Or(x.failure, x.expand(x.listed)))
}

func TestPermissionMatrixIsComplete(t *testing.T) {
	t.Parallel()
	check := func(rows []matrixRow, name string) {
		hasRow := slices.ContainsFunc(rows, func(r matrixRow) bool { return r.name == name })
		assert.True(t, hasRow, "%s has no row in matrix_rows_test.go", name)
	}
	for _, v := range kafka.Versions() {
		check(kafkaRows, kmsg.NameForKey(v.ApiKey))
	}
	for i := range 256 {
		if frame := wire.Type(i); strings.HasSuffix(frame.String(), "_request") && frame != wire.TypeCallRequest {
			check(frameRows, frame.String())
		}
	}
	in := startMatrixServer(t).node.Instance()
	isOperation := map[string]bool{}
	for _, op := range in.Broker.Operations() {
		check(operationRows, op.Name)
		isOperation[op.HTTP] = true
	}
	// The broker does not export its internal operations, so that no protocol can call them.
	for _, name := range reflect.ValueOf(in.Broker).Elem().FieldByName("operations").MapKeys() {
		check(slices.Concat(operationRows, internalRows), name.String())
	}
	for _, route := range in.Web.Routes() {
		switch {
		case strings.HasPrefix(route, "GET /debug/pprof/"):
			check(routeRows, "GET /debug/pprof/")
		case route == "GET /{$}", path.Base(route) == "LICENSE",
			slices.Contains([]string{".html", ".js", ".css", ".svg"}, path.Ext(route)):
			check(routeRows, "GET /")
		case !isOperation[route]:
			check(routeRows, route)
		}
	}
}

const permissionsHead = `# Required permissions

This page lists the permissions that each request needs in a cluster with users. Use it to find out why a request was
refused, or to give an application no more than it needs. These rules apply to all tables:

- A request needs an ACL that allows each listed permission, and must have no ACL that denies one. If the request names
  several topics or groups, it needs the permission on each of them.
- Allowing ~read~, ~write~, ~delete~ or ~alter~ also allows ~describe~, and allowing ~alter-configs~ also allows
  ~describe-configs~. Denying ~read~ does not deny ~describe~. ~admin~ stands for all permissions on a resource.
- Most clients and many operations look up a topic or a group before they use it, so denying ~describe~ stops them too.
- A permission on the dead-letter topic is needed only if the group has such a topic.
- The subjects ~orders-key~ and ~orders-value~ have [the permissions of the topic](schema-registry.md#permissions).
- In the rows that say "to see", the response leaves out what the user may not see.
- Permissions on the cluster, and the role ~zue-monitor~, can reveal the names of all teams' topics and groups.
- Users with the role ~zue-admin~, and clients with an admin key, need no ACLs.
- A client with an API token cannot change users, roles, ACLs or tokens, whatever its permissions are.
`

func TestPermissionsReferencePage(t *testing.T) {
	t.Parallel()
	page := strings.ReplaceAll(permissionsHead, "~", "`")
	for _, section := range []struct {
		head string
		rows []matrixRow
	}{
		{"Kafka's protocol", kafkaRows},
		{"Administrative operations\n\nEach [operation](operations.md) needs the same permissions over HTTP, " +
			"in `zue-client` and in the Go client.", operationRows},
		{"Other HTTP routes", routeRows},
		{"Zue's protocol\n\nA `call_request` needs the permissions of its administrative operation.", frameRows},
	} {
		page += "\n## " + section.head + "\n" + reference.Header("request", "permissions")
		for _, r := range section.rows {
			if r.condition == "" && r.listed != "" {
				r.condition = "to see " + strings.Replace(matrixNouns[r.listed], "the", "a", 1) + " in the list"
			}
			page += reference.Row(strings.TrimSpace(reference.Code(r.name)+" "+r.condition), r.describeNeeds(t))
		}
	}
	reference.Check(t, "permissions.md", page)
}

// describeNeeds returns the row's permissions as Markdown.
func (r matrixRow) describeNeeds(t *testing.T) string {
	var alternatives []string
	for _, list := range r.needs {
		if list == public || list == anyUser {
			return list
		}
		var all []string
		for need := range strings.SplitSeq(list, ", ") {
			permission, on, _ := strings.Cut(need, " ")
			if permission == "role" {
				all = append(all, "the role "+reference.Code(on))
				continue
			}
			variable := api.ParsePattern(on).Name
			require.Contains(t, matrixNouns, variable)
			all = append(all, reference.Code(permission)+" on "+matrixNouns[variable])
		}
		alternatives = append(alternatives, strings.Join(all, " and "))
	}
	return strings.Join(alternatives, ", or ")
}
