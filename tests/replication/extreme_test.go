//go:build faults

package replication

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

var (
	extremeSeed     = flag.Uint64("extreme-seed", 1, "seed of TestExtremeRequests")
	extremeRequests = flag.Int("extreme-requests", 1500, "number of requests in TestExtremeRequests")
)

// extremes makes well-formed requests with extreme values. It prefers values that pass the first checks, so that the
// requests get far.
type extremes struct {
	*rand.Rand
	left   int                     // bytes that the current request may still have, roughly
	joined *kmsg.JoinGroupResponse // the last one without an error
	// If only is not 0, the field with this number is the only extreme one. fields counts the fields of the current
	// request.
	only, fields int
}

// extreme reports whether the next field gets an extreme value.
func (r *extremes) extreme() bool {
	r.fields++
	return r.fields == r.only || r.only == 0 && r.IntN(4) == 0
}

// upTo returns the last value if the request has only one extreme field, and otherwise any.
func (r *extremes) upTo(values ...int) int {
	if r.only != 0 {
		return values[len(values)-1]
	}
	return oneOf(r, values...)
}

func oneOf[T any](r *extremes, values ...T) T { return values[r.IntN(len(values))] }

var extremeBatches = sync.OnceValue(func() [][]byte {
	return [][]byte{
		nil, bomb(), framed([]batch.Record{{}}, batch.CodecNone), framed([]batch.Record{{Key: []byte("k"), Timestamp: math.MaxInt64}}, batch.CodecNone),
		framed(make([]batch.Record, 1_000_000), batch.CodecGzip), framed([]batch.Record{{Key: make([]byte, 10<<20-100)}}, batch.CodecSnappy),
		framed([]batch.Record{{Value: make([]byte, 10<<20-100)}}, batch.CodecNone),
		framed([]batch.Record{{Headers: slices.Repeat([]batch.RecordHeader{{Key: []byte{}}}, 2_000_000)}}, batch.CodecLZ4),
	}
})

// text returns a string for a field with this name.
func (r *extremes) text(field string) string {
	switch {
	case r.extreme():
		return strings.Repeat(oneOf(r, "o", "\xff", "\x00", "é"),
			r.upTo(0, 124, 512, 1024, 4096, 16_383, math.MaxInt16))
	case strings.HasPrefix(field, "Topic"), strings.HasPrefix(field, "Resource"), field == "Names", field == "After":
		return oneOf(r, "t", "t-wide", "t-wide", "own", fmt.Sprint("own", r.IntN(1e6)), "own"+strings.Repeat("n", 246),
			"honest", "__consumer_offsets")
	case strings.HasPrefix(field, "Group"):
		return oneOf(r, "g", "g", fmt.Sprint("g", r.IntN(1e6)), strings.Repeat("g", 1024))
	case field == "MemberID" && r.joined != nil && r.IntN(2) == 0:
		return r.joined.MemberID
	case field == "Name":
		return oneOf(r, "range", "own", "retention.ms", "retention.bytes", "cleanup.policy", "compression.type",
			"max.message.bytes")
	case field == "Op":
		return oneOf(r, "create", "delete", "grow", "alter")
	case field == "Value":
		return oneOf(r, "0", "-1", "9223372036854775807", "compact")
	}
	return ""
}

// number returns a number for a field with this name, in the element of a list with this index.
func (r *extremes) number(field string, index int) int64 {
	switch {
	case r.extreme():
		return oneOf[int64](r, 0, 1, -1, -2, 10_000, math.MaxInt16, math.MaxInt32, math.MinInt32,
			math.MaxInt64, math.MinInt64)
	case field == "Generation" && r.joined != nil && r.IntN(2) == 0:
		return int64(r.joined.Generation)
	case strings.HasPrefix(field, "Partition") && !strings.HasSuffix(field, "Bytes"):
		return int64(index)
	case strings.HasSuffix(field, "Bytes"):
		return oneOf[int64](r, 1, math.MaxInt32)
	case strings.HasSuffix(field, "Millis"):
		return oneOf[int64](r, 100, 100, 1_800_000)
	case field == "ResourceType":
		return int64(kmsg.ConfigResourceTypeTopic)
	case field == "Op":
		return r.Int64N(5)
	case slices.Contains([]string{"Acks", "Generation", "ReplicationFactor", "NumPartitions"}, field):
		return -1
	}
	return 0
}

// fill gives v, a field with this name, a value.
func (r *extremes) fill(v reflect.Value, field string, index int) {
	r.left -= 4
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.IsExported() && f.Name != "Version" {
				r.fill(v.Field(i), f.Name, index)
			}
		}
	case reflect.Pointer:
		if r.extreme() == strings.HasPrefix(field, "Transaction") { // the server refuses transactions at once
			v.Set(reflect.New(v.Type().Elem()))
			r.fill(v.Elem(), field, index)
		}
	case reflect.Slice:
		r.fillSlice(v, field)
	case reflect.String:
		text := r.text(field)
		v.SetString(text[:min(len(text), math.MaxInt16)])
		r.left -= v.Len()
	case reflect.Bool:
		v.SetBool(r.IntN(2) == 0)
	case reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		v.SetInt(r.number(field, index))
	case reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		v.SetUint(uint64(r.number(field, index)))
	}
}

// fillSlice fills bytes or a list. Half of the long lists repeat one element.
func (r *extremes) fillSlice(v reflect.Value, field string) {
	if v.Type().Elem().Kind() == reflect.Uint8 {
		if field == "Records" {
			v.SetBytes(oneOf(r, extremeBatches()...))
		} else if r.extreme() {
			v.SetBytes(make([]byte, r.upTo(10, 100_000, 4<<20)))
		}
		r.left -= v.Len()
		return
	}
	count, same := 1, r.IntN(2) == 0
	if r.extreme() {
		count = r.upTo(0, 2, 64, 1000, 10_000, 200_000)
	} else if field == "ReplicaAssignment" || field == "Assignment" { // the server refuses them at once
		count = 0
	}
	size := 0 // of the first element
	for i := 0; i < count && (i == 0 || r.left > 0); i++ {
		v.Set(reflect.Append(v, reflect.Zero(v.Type().Elem())))
		if before := r.left; i == 0 || !same {
			r.fill(v.Index(i), field, i)
			size = before - r.left
		} else {
			v.Index(i).Set(v.Index(0))
			r.left -= size
		}
	}
}

// request fills a request.
func (r *extremes) request(pointer any) {
	r.left, r.fields = r.upTo(1000, 100_000, 100_000, 4<<20), 0
	r.fill(reflect.ValueOf(pointer).Elem(), "", 0)
}

// patience is how long the test waits for a response. Then it hangs up, as an impatient client does.
func (r *extremes) patience() time.Time {
	return time.Now().Add(time.Duration(r.upTo(1, 500, 1000)) * time.Millisecond)
}

// kafka sends up to count requests on a new connection, and returns how many it has sent, and how many were answered.
func (r *extremes) kafka(t *testing.T, n *node, apis []kmsg.ApiVersionsResponseApiKey, count int) (sent, answered int) {
	c := dialKafka(n)
	defer c.close()
	c.clientID = strings.Repeat("c", oneOf(r, 0, 10, math.MaxInt16))
	for ; c.err == nil && sent < count; sent++ {
		key := oneOf(r, apis...)
		request := kmsg.RequestForKey(key.ApiKey)
		request.SetVersion(key.MinVersion + int16(r.IntN(int(key.MaxVersion-key.MinVersion)+1)))
		r.request(request)
		c.err = c.SetDeadline(r.patience())
		a := c.ask(request)
		if j, ok := a.(*kmsg.JoinGroupResponse); ok && c.err == nil && j.ErrorCode == 0 {
			r.joined = j
		}
		switch {
		case c.err == nil:
			answered++
		case !errors.Is(c.err, io.EOF) && !errors.Is(c.err, io.ErrUnexpectedEOF) && !errors.As(c.err, new(*net.OpError)):
			t.Errorf("%s, version %d: malformed response: %v", kmsg.NameForKey(key.ApiKey), request.GetVersion(), c.err)
		}
	}
	return max(sent, 1), answered
}

// tryEachField sends a request with one extreme field, for each of its fields.
func (r *extremes) tryEachField(t *testing.T, n *node, key kmsg.ApiVersionsResponseApiKey) {
	key.MinVersion = key.MaxVersion
	for r.only = 1; r.only <= r.fields+1; r.only++ {
		r.kafka(t, n, []kmsg.ApiVersionsResponseApiKey{key}, 1)
	}
	r.only = 0
}

// importRequest encodes like the other requests. If its bodies are too large, it sends no batches.
type importRequest wire.ImportRequest

func (m importRequest) AppendTo(dst []byte) []byte {
	frame, err := wire.ImportRequest(m).AppendTo(dst)
	if err != nil {
		return importRequest{}.AppendTo(dst)
	}
	return frame
}

// call is a call request whose argument can be filled in.
type call[A any] struct {
	name     string
	Argument A
}

func callOf[A, R any](op api.Op[A, R]) *call[A] { return &call[A]{name: op.Name} }

func (c *call[A]) AppendTo(dst []byte) []byte {
	encoded, _ := json.Marshal(c.Argument) // an empty argument is an attack, too
	return wire.CallRequest{Operation: c.name, Argument: encoded}.AppendTo(dst)
}

// zue sends a request of Zue's protocol on a new connection, and reports whether it was answered.
func (r *extremes) zue(t *testing.T, n *node) bool {
	conn, err := net.Dial("tcp", n.Address())
	if err != nil {
		return false
	}
	defer conn.Close()
	if conn.SetDeadline(time.Now().Add(clusterTimeout)) != nil || wire.Authenticate(conn, hostileUser, password) != nil {
		return false
	}
	m := oneOf[interface{ AppendTo([]byte) []byte }](r, &wire.FetchRequest{}, &wire.PartitionReadRequest{}, &wire.OffsetForTimeRequest{},
		&wire.HelloRequest{}, &importRequest{}, callOf(api.ChangeTopics), callOf(api.LookUpTopics), callOf(api.TrimPartition), callOf(api.ListTopics),
		callOf(api.SetPassword), callOf(api.CreateACLs), callOf(api.CreateToken))
	r.request(m)
	if conn.SetDeadline(r.patience()) != nil {
		return false
	}
	if _, err = conn.Write(m.AppendTo(nil)); err == nil {
		_, err = wire.NewDecoder(conn, wire.MaxLargeFrame).Read()
	}
	if errors.As(err, new(*wire.FrameError)) {
		t.Errorf("%T: malformed response: %v", m, err)
	}
	return err == nil
}

// http sends a read of the HTTP API, and reports whether it was answered. TestOpenAPI in tests/integration sends the
// other requests.
func (r *extremes) http(n *node) bool {
	query := url.Values{"order": {oneOf(r, "oldest", "newest")}}
	query.Set(oneOf(r, "partition", "offset", "limit", "cut", "search"), fmt.Sprint(r.number("", 0)))
	u := url.URL{
		Scheme: "http",
		User:   url.UserPassword(hostileUser, password),
		Host:   n.Address(),
		Path:   oneOf(r, "/v1/topics", "/v1/groups", "/v1/cluster", "/metrics"),
	}
	if oneOf(r, true, false) {
		u.Path, u.RawQuery = "/v1/topics/"+r.text("Topic")+"/records", query.Encode()
	}
	a, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Until(r.patience())}).Get(u.String())
	if err == nil {
		_, err = io.Copy(io.Discard, a.Body)
		_ = a.Body.Close()
	}
	return err == nil
}

// TestExtremeRequests sends well-formed requests of all protocols with the longest strings, the most elements,
// duplicates and extreme numbers. -extreme-seed and -extreme-requests choose others, and more.
func TestExtremeRequests(t *testing.T) {
	t.Parallel()
	const attackerCount = 16
	s := newSiege(t)
	led := s.leader()
	c := dialKafka(led)
	apis := c.ask(&kmsg.ApiVersionsRequest{}).(*kmsg.ApiVersionsResponse).ApiKeys
	c.close()
	require.NoError(t, c.err)
	var sent, answered atomic.Int64
	s.withstand(t, func() {
		var attackers sync.WaitGroup
		for i := range attackerCount {
			attackers.Go(func() {
				r := &extremes{Rand: rand.New(rand.NewPCG(*extremeSeed, uint64(i)))}
				for at := i; at < len(apis); at += attackerCount {
					r.tryEachField(t, led, apis[at])
				}
				for sent.Load() < int64(*extremeRequests) {
					n, count, ok := oneOf(r, led, led, oneOf(r, s.nodes...)), 1, 0
					switch kind := r.IntN(10); {
					case kind < 6:
						count, ok = r.kafka(t, n, apis, 5)
					case kind < 9 && r.zue(t, n), kind == 9 && r.http(n):
						ok = 1
					}
					sent.Add(int64(count))
					answered.Add(int64(ok))
				}
			})
		}
		attackers.Wait()
	})
	t.Logf("seed %d: %d requests, %d answered in time", *extremeSeed, sent.Load(), answered.Load())
	require.NotZero(t, answered.Load())
	s.failOver(t)
}
