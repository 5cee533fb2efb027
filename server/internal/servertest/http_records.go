package servertest

import (
	"bufio"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// AppendToMine is the route for appending to a topic of a [SecureCluster], and TinyRecord is a body for such a route.
const (
	AppendToMine = "POST /v1/topics/mine/records"
	TinyRecord   = `{"records":[{"value":"v"}]}`
)

// Put appends a record to a partition.
func (a *API) Put(topic string, partition int, value string) {
	a.T.Helper()
	a.Want(http.StatusOK, "POST /v1/topics/"+topic+"/records",
		fmt.Sprintf(`{"records":[{"partition":%d,"key":"k","value":%q}]}`, partition, value))
}

// Record is a record in a response of the HTTP API.
type Record struct {
	Topic, Key, Value string
	Partition, Offset int
}

// Page is the response to a request for records.
type Page struct {
	Records            []Record
	Cursor             string
	StartCursor        string `json:"start_cursor"`
	Scanned, Remaining int
	FilterErrors       int    `json:"filter_errors"`
	FilterError        string `json:"filter_error"`
}

// Page reads the page at a path.
func (a *API) Page(path string) Page {
	a.T.Helper()
	return Decoded[Page](a.T, a.Want(http.StatusOK, "GET "+path, ""))
}

// Values returns the values of the page's records.
func (p Page) Values() (values []string) {
	for _, r := range p.Records {
		values = append(values, r.Value)
	}
	return values
}

// Pages reads from a cursor to the end of its direction, in pages of random lengths from random nodes.
func Pages(nodes []*API, rng *rand.Rand, path, cursor string) (values []string) {
	for {
		p := nodes[rng.IntN(len(nodes))].Page(fmt.Sprintf("%s&cursor=%s&limit=%d", path, cursor, 1+rng.IntN(40)))
		values, cursor = append(values, p.Values()...), p.Cursor
		if p.Remaining == 0 {
			return values
		}
	}
}

// Reversed returns a copy of values in the opposite order.
func Reversed(values []string) []string {
	values = slices.Clone(values)
	slices.Reverse(values)
	return values
}

// Filtered returns the path for reading the topic "default" with a filter.
func Filtered(expression string) string {
	return "/v1/topics/default/records?filter=" + url.QueryEscape(expression)
}

// Stream is a response with server-sent events.
type Stream struct {
	io.Closer
	in *bufio.Reader
	ID string // of the last event
}

// Follow opens the stream at a path, and closes it when the test ends.
func (a *API) Follow(path string) *Stream {
	a.T.Helper()
	r, err := a.With("Accept", "text/event-stream").Send("GET "+path, "")
	require.NoError(a.T, err)
	a.T.Cleanup(func() { _ = r.Body.Close() })
	require.Equal(a.T, http.StatusOK, r.StatusCode)
	return NewStream(r, "")
}

// NewStream reads the events of a response. id is that of the last event before them.
func NewStream(r *http.Response, id string) *Stream {
	return &Stream{r.Body, bufio.NewReader(r.Body), id}
}

// Next returns the data of the next event that has some.
func (s *Stream) Next() (data string, err error) {
	for id := s.ID; ; {
		line, err := s.in.ReadString('\n')
		if err != nil {
			return "", err
		}
		switch name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": "); name {
		case "id":
			id = value
		case "data":
			data = value
		case "":
			s.ID = id
			if data != "" {
				return data, nil
			}
		}
	}
}

// Want checks that the data of the next event contains text.
func (s *Stream) Want(t testing.TB, text string) {
	t.Helper()
	data, err := s.Next()
	require.NoError(t, err)
	require.Contains(t, data, text)
}
