package server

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
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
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
	"role": "r", "principal": "User:nobody", "acls": []api.ACL{readAllGroups},
	"subject": "theirs-value", "schema": `"int"`,
}

// forAllUsers has the operations that need no permission. The lists among them leave out what the user may not see.
var forAllUsers = []string{
	"acl.check", "group.list", "node.status", "role.list", "topic.list", "topic.lookup", "transaction.list", "user.list",
	"schema.settings", "subject.list",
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
		body = string(marshaled(t, inBody))
	}
	return marshaled(t, all), route + "?" + query.Encode(), body
}

func marshaled(t *testing.T, value any) []byte {
	b, err := json.Marshal(value)
	require.NoError(t, err)
	return b
}

func TestEachOperationChecksPermissions(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	require.NoError(t, c.root.AddUser(t.Context(), "nobody", passwordOf("nobody")))
	newAPI(t, c.led.addr).as("root").register("theirs-value", `"int"`)
	end, follower := c.led.Status().EndOffset, c.followers(c.led)[0]
	c.whole(end)
	nobody, onLeader, onFollower := c.connectAs(c.led, "nobody"), newAPI(t, c.led.addr), newAPI(t, follower.addr)
	for _, op := range c.led.current.broker.Operations() {
		argument, route, body := exampleOf(t, op)
		call := wire.CallRequest{Operation: op.Name, Argument: argument}
		forward := func(by auth.Identity) *errcode.Error {
			request := marshaled(t, map[string]any{"operation": op.Name, "argument": argument, "by": by})
			response, err := follower.current.cluster.Forward(t.Context(), c.led.id, request)
			require.NoError(t, err)
			return decoded[struct{ Error *errcode.Error }](t, string(response)).Error
		}
		t.Log(op.Name)
		anonymous := c.led.dial()
		anonymous.send(call)
		anonymous.refused(wire.CodeUnauthenticated)
		require.NoError(t, anonymous.c.Close())
		onFollower.want(http.StatusUnauthorized, route, body)
		require.ErrorIs(t, forward(auth.Identity{}), errcode.Unauthenticated)

		nobody.send(call)
		if slices.Contains(forAllUsers, op.Name) {
			require.Equal(t, wire.TypeCallResponse, nobody.frame().Type)
			result := onFollower.as("nobody").want(http.StatusOK, route, body)
			require.NotRegexp(t, "theirs|writer", result)
			continue
		}
		nobody.refused(wire.CodeForbidden)
		onLeader.as("nobody").want(http.StatusForbidden, route, body)
		onFollower.as("nobody").want(http.StatusForbidden, route, body)
		require.Equal(t, wire.CodeForbidden, forward(auth.Identity{Name: "nobody", Certified: true}).Kind.Code())
	}
	require.Equal(t, end, c.led.Status().EndOffset)
	for _, private := range []string{"append", "producer.id", "topic.commit", "user.commit"} {
		nobody.send(wire.CallRequest{Operation: private, Argument: []byte("{}")})
		require.Contains(t, nobody.refused(wire.CodeInvalidMessage), "has no operation")
	}
}

// The server has no users, so only these checks stand between a browser and the operation.
func TestEachOperationIsDescribedAndGuardedOverHTTP(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1, func(o *MemberOptions) { o.HTTP.ReadOnly = true }).nodes[0]
	a := newAPI(t, n.addr)
	type description struct {
		Paths map[string]map[string]struct{ OperationID, Summary string }
	}
	paths := decoded[description](t, a.want(http.StatusOK, "GET /v1/openapi.json", "")).Paths
	for _, op := range n.current.broker.Operations() {
		method, path, _ := strings.Cut(op.HTTP, " ")
		described := paths[path][strings.ToLower(method)]
		require.Equal(t, op.Name, described.OperationID)
		require.NotEmpty(t, described.Summary, op.Name)
		_, route, body := exampleOf(t, op)
		require.Contains(t, a.with("Origin", "https://evil.example").want(http.StatusForbidden, route, body),
			"another web page")
		if op.Changes() {
			require.Contains(t, a.want(http.StatusForbidden, route, body), "read-only")
		}
	}
	a.want(http.StatusBadRequest, "POST /v1/topics", `{"name":"a","dry_run":true}`)
}

func TestAdministrationOverHTTP(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	follower := c.followers(c.led)[0]
	a := newAPI(t, follower.addr)
	root := a.as("root")
	root.want(204, "POST /v1/users", `{"user":"shop","password":"password of shop"}`)
	root.want(422, "POST /v1/users", `{"user":"weak"}`)
	root.want(204, "POST /v1/acls", `{"principal":"User:shop","acls":[{"permission":"admin","on":"mine"}]}`)
	a.as("shop").want(400, "POST /v1/users/shop/tokens", `{"user":"root"}`)
	a.as("shop").want(422, "POST /v1/users/shop/tokens", `{"expires":"9999-12-31T23:00:00-05:00"}`)
	token := decoded[api.CreatedToken](t, a.as("shop").want(200, "POST /v1/users/shop/tokens", ""))
	bearer := a.with("Authorization", "Bearer "+token.Token)
	root.want(400, "POST /v1/users/shop/password", `{"password":"short"}`)
	bearer.want(403, "POST /v1/users/shop/password", `{"password":"outlasts the token"}`)
	bearer.want(409, "POST /v1/topics/mine/trim", `{"partition":0,"before":2}`)
	require.JSONEq(t, `{"log_start_offset":1}`,
		bearer.want(200, "POST /v1/topics/mine/trim", `{"partition":0,"before":1.0}`))
	require.Contains(t, bearer.want(200, "GET /v1/partitions?names=mine,mine&usage=true", ""), `"log_start_offset":1`)
	bearer.want(422, "GET /v1/partitions?names=mine,,mine", "")
	root.want(204, "DELETE /v1/users/shop/tokens/"+token.ID, "")
	bearer.want(401, "GET /v1/topics", "")
	root.want(204, "DELETE /v1/users/shop", "")
	root.want(404, "DELETE /v1/users/shop", "")

	root.want(204, "POST /v1/cluster/raise-level", currentLevelBody)
	for members, want := range map[string]string{
		`"node":2`:                "in the cluster already",
		`"node":4,"replace":true`: "not in the cluster",
		fmt.Sprintf(`"node":%d,"replace":true`, follower.id): "still runs",
	} {
		require.Contains(t, root.want(422, "POST /v1/cluster/add", `{"address":"127.0.0.1:1",`+members+"}"), want)
	}
	require.True(t, decoded[api.StopVerdict](t, root.want(200, fmt.Sprint("GET /v1/cluster/can-stop?node=", follower.id), "")).CanStop)
	root.want(204, "POST /v1/cluster/add", `{"node":4,"address":"127.0.0.1:1"}`)
	root.want(204, "POST /v1/cluster/remove", `{"nodes":[4]}`)
}

func TestRefusalsOfOperationsWithoutUsers(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p, a := newPeer(t, addr), newAPI(t, addr)
	require.Contains(t, a.want(401, "POST /v1/users", `{"user":"first","password":"password"}`), "--key-file")
	require.Contains(t, a.want(422, "POST /v1/cluster/add", `{"node":2,"address":"127.0.0.1:1"}`),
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
		p.send(wire.CallRequest{Operation: name, Argument: []byte(argument)})
		require.Contains(t, p.refused(wire.CodeInvalidMessage), want)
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
	_, s, _ := start(t, storage.Options{})
	page := operationsHead + reference.Header("name", "route", "purpose", "members")
	for _, op := range s.broker.Operations() {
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
