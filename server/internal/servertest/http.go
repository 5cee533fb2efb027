package servertest

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

// API is a client of the HTTP API of one node.
type API struct {
	T       testing.TB
	Address string
	Header  http.Header
	Client  *http.Client
}

// NewAPI returns a client without credentials.
func NewAPI(t testing.TB, addr string) *API {
	transport := &http.Transport{MaxIdleConnsPerHost: 100}
	t.Cleanup(transport.CloseIdleConnections)
	return &API{t, addr, http.Header{}, &http.Client{Transport: transport}}
}

// With returns a client with a further header, and the same connections.
func (a *API) With(name, value string) *API {
	b := *a
	b.Header = a.Header.Clone()
	b.Header.Set(name, value)
	return &b
}

// As returns a client that authenticates as a user.
func (a *API) As(user string) *API {
	r := http.Request{Header: http.Header{}}
	r.SetBasicAuth(user, PasswordOf(user))
	return a.With("Authorization", r.Header.Get("Authorization"))
}

// Bearer returns a client that authenticates with a token.
func (a *API) Bearer(token string) *API { return a.With("Authorization", "Bearer "+token) }

// Send sends a request such as "GET /v1/topics". The caller closes the response's body.
func (a *API) Send(route, body string) (*http.Response, error) {
	method, path, _ := strings.Cut(route, " ")
	r, err := http.NewRequestWithContext(a.T.Context(), method, "http://"+a.Address+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = a.Header
	return a.Client.Do(r)
}

// Call is like [API.Send], but returns the response's status and body. It checks the content type of errors.
func (a *API) Call(route, body string) (status int, response string) {
	a.T.Helper()
	r, err := a.Send(route, body)
	require.NoError(a.T, err)
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	require.NoError(a.T, err)
	if r.StatusCode >= 400 {
		want := "application/problem+json"
		if registryRoute.MatchString(route) {
			want = RegistryType
		}
		require.Equal(a.T, want, r.Header.Get("Content-Type"))
	}
	return r.StatusCode, string(b)
}

// RegistryType is the content type of the schema registry's responses.
const RegistryType = "application/vnd.schemaregistry.v1+json"

var registryRoute = regexp.MustCompile(`^\w+ /(subjects|schemas|compatibility|config|mode|exporters)`)

// Want returns the response to a request, which must have this status.
func (a *API) Want(status int, route, body string) string {
	a.T.Helper()
	got, response := a.Call(route, body)
	require.Equal(a.T, status, got, "%s: %.1000s", route, response)
	return response
}

// GetJSON returns the decoded response to a GET request, which must succeed.
func GetJSON[T any](a *API, path string) T {
	a.T.Helper()
	return Decoded[T](a.T, a.Want(http.StatusOK, "GET "+path, ""))
}

// Decoded returns the value of a JSON text.
func Decoded[T any](t testing.TB, text string) (v T) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(text), &v), "%.1000s", text)
	return v
}

// Marshaled returns a value as JSON.
func Marshaled(t *testing.T, value any) []byte {
	b, err := json.Marshal(value)
	require.NoError(t, err)
	return b
}

// Get returns the status and the body of the response to a GET request, which has its own connection.
func Get(t *testing.T, url string) (code int, body string) {
	t.Helper()
	c := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	r, err := c.Get(url)
	require.NoError(t, err)
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	require.NoError(t, err)
	return r.StatusCode, string(b)
}

// AwaitHTTP waits until a URL answers with this code, and with a body that contains want.
func AwaitHTTP(t *testing.T, url string, code int, want string) {
	t.Helper()
	(&Cluster{T: t}).Eventually(url, func() error {
		if got, body := Get(t, url); got != code || !strings.Contains(body, want) {
			return fmt.Errorf("status %d: %s", got, body)
		}
		return nil
	})
}

// AddUser creates a user with one ACL, and returns a client for that user.
func (a *API) AddUser(name, permission, on string) *API {
	a.T.Helper()
	a.Want(http.StatusNoContent, "POST /v1/users", fmt.Sprintf(`{"user":%q,"password":%q}`, name, PasswordOf(name)))
	a.Grant("User:"+name, permission, on)
	return a.As(name)
}

// Grant adds an ACL for a principal.
func (a *API) Grant(principal, permission, on string) {
	a.T.Helper()
	status, response := a.Call("POST /v1/acls",
		fmt.Sprintf(`{"principal":%q,"acls":[{"permission":%q,"on":%q}]}`, principal, permission, on))
	require.Less(a.T, status, http.StatusBadRequest, response)
}

// Register returns the id of an Avro schema.
func (a *API) Register(subject, text string, references ...api.SchemaReference) int {
	a.T.Helper()
	response := a.Want(http.StatusOK, "POST /subjects/"+subject+"/versions", SchemaBody(text, references...))
	return Decoded[struct{ ID int }](a.T, response).ID
}

// SchemaBody returns the body of a request to register an Avro schema.
func SchemaBody(text string, references ...api.SchemaReference) string {
	body, _ := json.Marshal(api.SchemaDefinition{Text: text, References: references})
	return string(body)
}

// FixedSchema returns an Avro schema that is different for each size.
func FixedSchema(size int) string { return fmt.Sprintf(`{"type":"fixed","name":"F","size":%d}`, size) }
