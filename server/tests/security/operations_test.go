package security_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness/reference"
)

// currentLevelBody asks for the format level that a new cluster already has, so it succeeds and changes nothing.
var currentLevelBody = fmt.Sprintf(`{"level":%d}`, catalog.MaxLevel)

// exampleMembers has a valid value for each member that an operation requires.
var exampleMembers = map[string]any{
	"quotas": []api.Quota{{QuotaEntity: api.QuotaEntity{Prefix: "a"}, Name: api.StoredBytes, Value: 1}},
	"topic":  "theirs", "name": "new", "partition": 0, "before": 1, "changes": []api.TopicChange{{Op: api.DeleteTopic, Name: "theirs"}},
	"user": "writer", "permission": "read", "on": "new", "id": "0123456789abcdef", "group": "g",
	"node": 2, "nodes": []int{2}, "address": "127.0.0.1:1", "level": 1, "offset": 0, "mode": api.ModeTakeover,
	"role": "r", "principal": "User:nobody", "acls": []api.ACL{servertest.ReadAllGroups},
	"settings": map[string]string{"max-downtime": "2d"},
	"subject":  "theirs-value", "schema": `"int"`, "ids": []string{"a"},
}

// forAllUsers has the operations that need no permission. The lists among them leave out what the user may not see.
var forAllUsers = []string{
	"acl.check", "group.list", "node.status", "role.list", "topic.list", "topic.lookup", "transaction.list", "user.list",
	"schema.settings", "subject.list", "topic.deleted", "quota.own", "group.list-configured", "schedule.list",
}

// exampleOf returns a valid argument of an operation, and the same as an HTTP request.
func exampleOf(t *testing.T, op *broker.Operation) (argument json.RawMessage, route, body string) {
	all, inBody, query, route := map[string]any{}, map[string]any{}, url.Values{}, op.HTTP
	for _, name := range op.Schema().Required {
		require.Contains(t, exampleMembers, name, op.Name)
		value := exampleMembers[name]
		if op.Name == api.GetSchema.Name {
			value = 1
		}
		if op.Name == api.ChangeUsers.Name {
			value = []api.UserChange{{Op: api.DeleteUser.Name, User: "writer"}}
		}
		all[name] = value
		switch {
		case strings.Contains(route, "{"+name+"}"):
			route = strings.Replace(route, "{"+name+"}", fmt.Sprint(value), 1)
		case strings.HasPrefix(route, "GET"), strings.HasPrefix(route, "DELETE"):
			query.Set(name, fmt.Sprint(value))
		default:
			inBody[name] = value
		}
	}
	if len(inBody) > 0 {
		body = string(servertest.Marshaled(t, inBody))
	}
	return servertest.Marshaled(t, all), route + "?" + query.Encode(), body
}

func TestEachOperationChecksPermissions(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	require.NoError(t, c.Root.AddUser(t.Context(), "nobody", servertest.PasswordOf("nobody")))
	servertest.NewAPI(t, c.Led.Address).As("root").Register("theirs-value", `"int"`)
	end, follower := c.Led.Status().EndOffset, c.Followers(c.Led)[0]
	c.AwaitWhole(end)
	nobody, onLeader, onFollower := c.ConnectAs(c.Led, "nobody"), servertest.NewAPI(t, c.Led.Address),
		servertest.NewAPI(t, follower.Address)
	for _, op := range c.Led.Instance().Broker.Operations() {
		argument, route, body := exampleOf(t, op)
		call := wire.CallRequest{Operation: op.Name, Argument: argument}
		forward := func(by auth.Identity) *errcode.Error {
			request := servertest.Marshaled(t, map[string]any{"operation": op.Name, "argument": argument, "by": by})
			response, err := follower.Instance().Cluster.Forward(t.Context(), c.Led.ID, request)
			require.NoError(t, err)
			return servertest.Decoded[struct{ Error *errcode.Error }](t, string(response)).Error
		}
		t.Log(op.Name)
		anonymous := c.Led.Dial()
		anonymous.Send(call)
		anonymous.Refused(wire.CodeUnauthenticated)
		require.NoError(t, anonymous.Conn.Close())
		onFollower.Want(http.StatusUnauthorized, route, body)
		require.ErrorIs(t, forward(auth.Identity{}), errcode.Unauthenticated)

		nobody.Send(call)
		if slices.Contains(forAllUsers, op.Name) {
			require.Equal(t, wire.TypeCallResponse, nobody.Frame().Type)
			result := onFollower.As("nobody").Want(http.StatusOK, route, body)
			require.NotRegexp(t, "theirs|writer", result)
			continue
		}
		nobody.Refused(wire.CodeForbidden)
		onLeader.As("nobody").Want(http.StatusForbidden, route, body)
		onFollower.As("nobody").Want(http.StatusForbidden, route, body)
		require.Equal(t, wire.CodeForbidden, forward(auth.Identity{Name: "nobody", Certified: true}).Kind.Code())
	}
	require.Equal(t, end, c.Led.Status().EndOffset)
	for _, private := range []string{"append", "producer.id", "topic.commit", "user.commit"} {
		nobody.Send(wire.CallRequest{Operation: private, Argument: []byte("{}")})
		require.Contains(t, nobody.Refused(wire.CodeInvalidMessage), "has no operation")
	}
}

// The server has no users, so only these checks stand between a browser and the operation.
func TestEachOperationIsDescribedAndGuardedOverHTTP(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.HTTP.ReadOnly = true }).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	type description struct {
		Paths map[string]map[string]struct{ OperationID, Summary string }
	}
	paths := servertest.Decoded[description](t, a.Want(http.StatusOK, "GET /v1/openapi.json", "")).Paths
	for _, op := range n.Instance().Broker.Operations() {
		method, path, _ := strings.Cut(op.HTTP, " ")
		described := paths[path][strings.ToLower(method)]
		require.Equal(t, op.Name, described.OperationID)
		require.NotEmpty(t, described.Summary, op.Name)
		_, route, body := exampleOf(t, op)
		require.Contains(t, a.With("Origin", "https://evil.example").Want(http.StatusForbidden, route, body),
			"another web page")
		if op.Changes() {
			require.Contains(t, a.Want(http.StatusForbidden, route, body), "read-only")
		}
	}
	a.Want(http.StatusBadRequest, "POST /v1/topics", `{"name":"a","dry_run":true}`)
}

func TestAdministrationOverHTTP(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	follower := c.Followers(c.Led)[0]
	a := servertest.NewAPI(t, follower.Address)
	root := a.As("root")
	root.Want(204, "POST /v1/users", `{"user":"shop","password":"password of shop"}`)
	root.Want(422, "POST /v1/users", `{"user":"weak"}`)
	root.Want(204, "POST /v1/acls", `{"principal":"User:shop","acls":[{"permission":"admin","on":"mine"}]}`)
	a.As("shop").Want(400, "POST /v1/users/shop/tokens", `{"user":"root"}`)
	a.As("shop").Want(422, "POST /v1/users/shop/tokens", `{"expires":"9999-12-31T23:00:00-05:00"}`)
	token := servertest.Decoded[api.CreatedToken](t, a.As("shop").Want(200, "POST /v1/users/shop/tokens", ""))
	bearer := a.With("Authorization", "Bearer "+token.Token)
	root.Want(400, "POST /v1/users/shop/password", `{"password":"short"}`)
	bearer.Want(403, "POST /v1/users/shop/password", `{"password":"outlasts the token"}`)
	bearer.Want(409, "POST /v1/topics/mine/trim", `{"partition":0,"before":2}`)
	require.JSONEq(t, `{"log_start_offset":1}`,
		bearer.Want(200, "POST /v1/topics/mine/trim", `{"partition":0,"before":1.0}`))
	require.Contains(t, bearer.Want(200, "GET /v1/partitions?names=mine,mine&usage=true", ""), `"log_start_offset":1`)
	bearer.Want(422, "GET /v1/partitions?names=mine,,mine", "")
	root.Want(204, "DELETE /v1/users/shop/tokens/"+token.ID, "")
	bearer.Want(401, "GET /v1/topics", "")
	root.Want(204, "DELETE /v1/users/shop", "")
	root.Want(404, "DELETE /v1/users/shop", "")

	root.Want(204, "POST /v1/cluster/raise-level", currentLevelBody)
	for members, want := range map[string]string{
		`"node":2`:                "in the cluster already",
		`"node":4,"replace":true`: "not in the cluster",
		fmt.Sprintf(`"node":%d,"replace":true`, follower.ID): "still runs",
	} {
		require.Contains(t, root.Want(422, "POST /v1/cluster/add", `{"address":"127.0.0.1:1",`+members+"}"), want)
	}
	require.True(t, servertest.Decoded[api.StopVerdict](t,
		root.Want(200, fmt.Sprint("GET /v1/cluster/can-stop?node=", follower.ID), "")).CanStop)
	root.Want(204, "POST /v1/cluster/add", `{"node":4,"address":"127.0.0.1:1"}`)
	root.Want(204, "POST /v1/cluster/remove", `{"nodes":[4]}`)
}

func TestRefusalsOfOperationsWithoutUsers(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p, a := servertest.NewPeer(t, addr), servertest.NewAPI(t, addr)
	require.Contains(t, a.Want(401, "POST /v1/users", `{"user":"first","password":"password"}`), "--key-file")
	require.Contains(t, a.Want(422, "POST /v1/cluster/add", `{"node":2,"address":"127.0.0.1:1"}`),
		"would start a new, empty cluster")

	change := func(members string) string { return `topic.change {"changes":[{"name":"a",` + members + "}]}" }
	setting := `{"name":"a","value":""}`
	for request, want := range map[string]string{
		`node.status `:                                     "not valid JSON",
		`node.status null`:                                 "must be a JSON object",
		`node.status {"log":1}`:                            "log: unexpected property",
		`node.hash {"offset":1,"offset":2}`:                "twice",
		`cluster.transfer {"node":65537}`:                  "node: expected number <= 65535",
		`cluster.remove {"nodes":[]}`:                      "nodes: expected array length >= 1",
		`topic.trim {"topic":"a","before":1}`:              "partition to be present",
		`topic.lookup {"names":["a"],"after":"b"}`:         "both names and after",
		"topic.lookup {\"after\":\"\xff\"}":                "not UTF-8",
		change(`"op":"shrink"`):                            "op: expected value to be one of",
		change(`"op":"grow","partitions":4294967297`):      "<= 4",
		`node.hash {"offset":1e30}`:                        "fits into 64 bits",
		change(`"op":"delete","partitions":1`):             "member partitions",
		change(`"op":"grow","import":true`):                "member import",
		change(`"op":"grow","settings":[` + setting + "]"): "member settings",

		change(`"op":"alter","settings":[` + strings.Repeat(setting+",", 64) + setting + "]"):       "length <= 64",
		change(`"op":"alter","settings":[{"name":"a","value":"` + strings.Repeat("v", 101) + `"}]`): "length <= 100",
	} {
		name, argument, _ := strings.Cut(request, " ")
		p.Send(wire.CallRequest{Operation: name, Argument: []byte(argument)})
		require.Contains(t, p.Refused(wire.CodeInvalidMessage), want)
	}
	_, err := api.DeleteUser.Request(api.UserName{User: "a\xff"})
	require.ErrorIs(t, err, api.ErrNotUTF8)
	_, err = api.DeleteUser.Request(api.UserName{User: "\ufffd" + `\ufffd`})
	require.NoError(t, err)
}

const operationsHead = `# Administrative operations

Each operation is a route of the [HTTP API](http.md#administration), and a [call](../../net/PROTOCOL.md#0x60-call-request) of Zue's protocol.
Go programs pass it to ` + "`client.Call`" + `. Over HTTP, the members that are not in the path belong in the query of a GET or DELETE request,
and otherwise in the body. Required members are bold. ` + "`/v1/openapi.json`" + ` describes each member, and the results.
`

func TestOperationsReferencePage(t *testing.T) {
	t.Parallel()
	_, s, _ := servertest.Start(t, storage.Options{})
	page := operationsHead + reference.Header("name", "route", "purpose", "members")
	for _, op := range s.Broker.Operations() {
		members := slices.Sorted(maps.Keys(op.Schema().Properties))
		for i, name := range members {
			if slices.Contains(op.Schema().Required, name) {
				members[i] = "**" + name + "**"
			}
		}
		page += reference.Row(reference.Code(op.Name), reference.Code(op.HTTP), op.Summary, strings.Join(members, ", "))
	}
	reference.Check(t, "operations.md", page)
}
