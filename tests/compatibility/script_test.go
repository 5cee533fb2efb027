package compatibility

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/tests/harness"
)

// object and list are the two kinds of JSON containers.
type (
	object = map[string]any
	list   = []any
)

// andOthers, as the last element of an expected list, means that the list may have further elements, in any order.
const andOthers = "..."

// step is a request, and the response that every later version of Zue must give. A script is a file with a list of
// steps.
type step struct {
	// Login is "user:password", or an API token. Default: the login of the scenario.
	Login string `json:"login,omitempty"`
	// Request is an HTTP request such as "GET /v1/users", or a Kafka request such as "Kafka EndTxn v3". The bodies of
	// Kafka's requests and responses have the field names of package kmsg.
	Request string `json:"request"`
	Body    any    `json:"body,omitempty"`
	// Status is the expected HTTP status. Default: any success.
	Status int `json:"status,omitempty"`
	// Response is compared with the body of the response, by match.
	Response any `json:"response,omitempty"`
}

// isKafka reports whether the step uses Kafka's protocol.
func (s step) isKafka() bool { return strings.HasPrefix(s.Request, "Kafka ") }

// match returns an error unless got has everything that want has. An object may have further fields, because later
// versions may add some. A list must have the same length and order, unless it ends with andOthers.
func match(path string, want, got any) error {
	switch want := want.(type) {
	case object:
		if got, ok := got.(object); ok {
			return matchObject(path, want, got)
		}
	case list:
		if got, ok := got.(list); ok {
			return matchList(path, want, got)
		}
	default:
		if want == got {
			return nil
		}
	}
	return fmt.Errorf("%s is %#v, want %#v", path, got, want)
}

func matchObject(path string, want, got object) error {
	var errs []error
	for name, value := range want {
		if field, ok := got[name]; ok {
			errs = append(errs, match(path+"."+name, value, field))
		} else {
			errs = append(errs, fmt.Errorf("%s.%s is missing from %v", path, name, got))
		}
	}
	return errors.Join(errs...)
}

func matchList(path string, want, got list) error {
	var errs []error
	switch last := len(want) - 1; {
	case last >= 0 && want[last] == andOthers:
		for _, element := range want[:last] {
			if !slices.ContainsFunc(got, func(candidate any) bool { return match(path, element, candidate) == nil }) {
				errs = append(errs, fmt.Errorf("%s does not have %v: %v", path, element, got))
			}
		}
	case len(got) != len(want):
		return fmt.Errorf("%s has %d elements, want %d: %v", path, len(got), len(want), got)
	default:
		for i := range want {
			errs = append(errs, match(fmt.Sprintf("%s[%d]", path, i), want[i], got[i]))
		}
	}
	return errors.Join(errs...)
}

// convert encodes from as JSON, and decodes the result into to. Numbers without a Go type keep all their digits.
func convert(t testing.TB, from, to any) {
	t.Helper()
	text, err := json.Marshal(from)
	require.NoError(t, err)
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	decoder.DisallowUnknownFields()
	require.NoError(t, decoder.Decode(to), "%s", text)
}

// matchJSON is like match, for any values that can be encoded as JSON.
func matchJSON(t testing.TB, want, got any) error {
	t.Helper()
	var wantJSON, gotJSON any
	convert(t, want, &wantJSON)
	convert(t, got, &gotJSON)
	return match("response", wantJSON, gotJSON)
}

// session sends the requests of steps to one node.
type session struct {
	t       testing.TB
	address string
	login   string // for steps without one; empty if the cluster has no users
}

// run sends the request of a step, checks the response, and returns its body.
func (s session) run(st step) object {
	s.t.Helper()
	response, err := s.try(st)
	require.NoError(s.t, err, "%s at %s, with the body %v", st.Request, s.address, st.Body)
	return response
}

// check is like run, but the test continues after an unexpected response, so that it reports all differences.
func (s session) check(script string, st step) {
	s.t.Helper()
	if _, err := s.try(st); err != nil {
		s.t.Errorf("%s: %s: %v", script, st.Request, err)
	}
}

// try is like run, but returns an error if the response is not the expected one. Like any client, it waits while the
// node responds that it cannot serve requests yet, for example during an election.
func (s session) try(st step) (object, error) {
	s.t.Helper()
	if st.Login == "" {
		st.Login = s.login
	}
	send := s.sendHTTP
	if st.isKafka() {
		send = s.sendKafka
	}
	var response object
	var status int
	harness.Eventually(s.t, "a response to "+st.Request, func() (unavailable error) {
		response, status, unavailable = send(st)
		return unavailable
	})
	unexpectedFailure := st.Status == 0 && status >= http.StatusMultipleChoices
	if unexpectedFailure || st.Status != 0 && status != st.Status {
		return nil, fmt.Errorf("unexpected status %d: %v", status, response)
	}
	if st.Response == nil {
		return response, nil
	}
	return response, matchJSON(s.t, st.Response, response)
}

// sendHTTP sends an HTTP request. It returns an error if the request had no effect, and should be sent again.
func (s session) sendHTTP(st step) (response object, status int, unavailable error) {
	s.t.Helper()
	var body bytes.Buffer
	if st.Body != nil {
		require.NoError(s.t, json.NewEncoder(&body).Encode(st.Body))
	}
	method, path, _ := strings.Cut(st.Request, " ")
	request, err := http.NewRequestWithContext(s.t.Context(), method, "http://"+s.address+path, &body)
	require.NoError(s.t, err)
	request.Close = true // the node may be restarted before the next request
	if user, password, isPassword := strings.Cut(st.Login, ":"); isPassword {
		request.SetBasicAuth(user, password)
	} else if st.Login != "" {
		request.Header.Set("Authorization", "Bearer "+st.Login)
	}
	r, err := http.DefaultClient.Do(request)
	require.NoError(s.t, err)
	defer r.Body.Close()
	if r.ContentLength != 0 {
		decoder := json.NewDecoder(r.Body)
		decoder.UseNumber()
		require.NoError(s.t, decoder.Decode(&response), st.Request)
	}
	if r.StatusCode == http.StatusServiceUnavailable && response["maybe_applied"] != true {
		unavailable = fmt.Errorf("%v", response)
	}
	return response, r.StatusCode, unavailable
}

// pinned is a Kafka request that package kgo sends in the version that it has, and not in the newest one.
type pinned struct{ kmsg.Request }

func (p pinned) MaxVersion() int16 { return p.GetVersion() }

// sendKafka sends a Kafka request. It returns an error if the response has an error code that clients retry.
func (s session) sendKafka(st step) (response object, status int, unavailable error) {
	s.t.Helper()
	options := []kgo.Opt{kgo.SeedBrokers(s.address), kgo.RequestTimeoutOverhead(harness.Timeout)}
	// HTTP checks a password against the hash for SHA-256, so use the other one here.
	if user, password, ok := strings.Cut(st.Login, ":"); ok {
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()))
	}
	kafka, err := kgo.NewClient(options...)
	require.NoError(s.t, err)
	defer kafka.Close()
	r, err := kafka.SeedBrokers()[0].Request(s.t.Context(), pinned{kafkaRequest(s.t, st)})
	require.NoError(s.t, err, st.Request)
	convert(s.t, r, &response)
	return response, http.StatusOK, retriableIn(response)
}

// kafkaRequest builds the request of a step.
func kafkaRequest(t testing.TB, st step) kmsg.Request {
	t.Helper()
	var name string
	var version int16
	_, err := fmt.Sscanf(st.Request, "Kafka %s v%d", &name, &version)
	require.NoError(t, err, st.Request)
	for key := range int16(kmsg.MaxKey + 1) {
		if kmsg.NameForKey(key) == name {
			request := kmsg.RequestForKey(key)
			convert(t, st.Body, request)
			request.SetVersion(version)
			return request
		}
	}
	require.FailNow(t, "unknown request", st.Request)
	return nil
}

// retriableIn returns an error for each code in a part of a Kafka response that makes clients send the request again.
func retriableIn(value any) (err error) {
	switch value := value.(type) {
	case list:
		for _, element := range value {
			err = errors.Join(err, retriableIn(element))
		}
	case object:
		for _, field := range value {
			err = errors.Join(err, retriableIn(field))
		}
		number, _ := value["ErrorCode"].(json.Number)
		code, _ := number.Int64() // 0 if the object has no code
		if failure := kerr.ErrorForCode(int16(code)); kerr.IsRetriable(failure) {
			err = errors.Join(err, failure)
		}
	}
	return err
}

func TestMatch(t *testing.T) {
	want := object{"id": int64(1<<62 + 1), "key": nil, "offsets": list{1, 2}, "roles": list{"a", andOthers}}
	for _, c := range []struct {
		field   string
		value   any
		matches bool
	}{
		{"added", true, true},
		{"roles", list{"b", "a"}, true},
		{"roles", list{"b"}, false},
		{"id", int64(1 << 62), false},
		{"key", "", false},
		{"offsets", list{2, 1}, false},
		{"offsets", list{1, 2, 3}, false},
		{"offsets", nil, false},
	} {
		got := object{"id": want["id"], "key": nil, "offsets": list{1, 2}, "roles": list{"a"}}
		got[c.field] = c.value
		require.Equal(t, c.matches, matchJSON(t, want, got) == nil, "%s: %v", c.field, c.value)
	}
	require.ErrorContains(t, matchJSON(t, object{"key": nil}, object{}), "response.key is missing")
}
