package security_test

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/server/internal/servertest"
)

// The outcomes of a request, in any protocol.
const (
	outcomeServed          = "served"
	outcomeUnauthenticated = "unauthenticated"
	outcomeForbidden       = "forbidden"
	outcomeFailed          = "failed for another reason"
)

type matrixResponse struct{ outcome, text string }

// matrixSender sends the request of a row, whose variables have been replaced.
type matrixSender func(*matrixClient, *testing.T, matrixRow) matrixResponse

// matrixClient has a user's connections in all protocols.
type matrixClient struct {
	node     *servertest.Node
	kafka    net.Conn
	native   net.Conn
	http     *servertest.API
	identity auth.Identity // as another node would forward it
}

// connect connects as a user, or without authentication if user is empty.
func (s *matrixServer) connect(t *testing.T, user string) *matrixClient {
	addr := s.node.Address
	c := &matrixClient{node: s.node, kafka: servertest.Dial(t, addr), native: servertest.Dial(t,
		addr), http: servertest.NewAPI(t, addr)}
	if user == "" {
		return c
	}
	c.http = c.http.As(user)
	identity, err := s.node.Instance().Broker.Users.Claim(t.Context(), user, 0)
	require.NoError(t, err)
	c.identity = identity.Author()
	require.NoError(t, wire.Authenticate(c.native, user, servertest.PasswordOf(user)))

	mechanism := scram.Auth{User: user, Pass: servertest.PasswordOf(user)}.AsSha256Mechanism()
	servertest.AskKafka[kmsg.Response](t, c.kafka, &kmsg.SASLHandshakeRequest{Mechanism: mechanism.Name()})
	session, message, err := mechanism.Authenticate(t.Context(), "")
	for done := false; !done && err == nil; {
		a := servertest.AskKafka[*kmsg.SASLAuthenticateResponse](t, c.kafka,
			&kmsg.SASLAuthenticateRequest{SASLAuthBytes: message})
		done, message, err = session.Challenge(a.SASLAuthBytes)
	}
	require.NoError(t, err)
	return c
}

func decodeStrictly(t *testing.T, text string, to any) {
	d := json.NewDecoder(strings.NewReader(text))
	d.DisallowUnknownFields()
	require.NoError(t, d.Decode(to), text)
}

// sendKafka sends the newest version of a request, unless the row names another.
func (c *matrixClient) sendKafka(t *testing.T, r matrixRow) matrixResponse {
	offered := kafka.Versions()
	i := slices.IndexFunc(offered, func(v kmsg.ApiVersionsResponseApiKey) bool {
		return kmsg.NameForKey(v.ApiKey) == r.name
	})
	require.GreaterOrEqual(t, i, 0, "there is no request %s", r.name)
	request := kmsg.RequestForKey(offered[i].ApiKey)
	request.SetVersion(offered[i].MaxVersion)
	decodeStrictly(t, r.request, request)
	require.NoError(t, c.kafka.SetDeadline(time.Now().Add(servertest.Patience)))
	servertest.SendKafka(t, c.kafka, request)
	var size uint32
	if err := binary.Read(c.kafka, binary.BigEndian, &size); err != nil {
		require.ErrorIs(t, err, io.EOF) // Kafka's protocol has no error for a client that has not authenticated
		c.kafka = servertest.Dial(t, c.node.Address)
		return matrixResponse{outcome: outcomeUnauthenticated}
	}
	body := make([]byte, size)
	_, err := io.ReadFull(c.kafka, body)
	require.NoError(t, err)
	response := request.ResponseKind()
	body = body[4:] // the correlation id
	if response.IsFlexible() {
		body = body[1:]
	}
	require.NoError(t, response.ReadFrom(body))
	return judgeKafkaResponse(t, response)
}

var kafkaErrorCode = regexp.MustCompile(`"ErrorCode":(-?[1-9]\d*)`)

func judgeKafkaResponse(t *testing.T, response kmsg.Response) matrixResponse {
	text := string(servertest.Marshaled(t, response))
	code := kafkaErrorCode.FindStringSubmatch(text)
	if code == nil {
		return matrixResponse{outcomeServed, text}
	}
	name := kerr.TypedErrorForCode(servertest.Decoded[int16](t, code[1])).Message
	if strings.HasSuffix(name, "_AUTHORIZATION_FAILED") {
		return matrixResponse{outcomeForbidden, text}
	}
	return matrixResponse{outcomeFailed, name + " " + text}
}

var wordBoundary = regexp.MustCompile(`\B[A-Z]`)

// frameRow returns a row for a message of Zue's protocol. The name of a wire.ReadRequest is read_request.
func frameRow[M any](needs, fields string) matrixRow {
	frameType := reflect.TypeFor[M]()
	r := row(strings.ToLower(wordBoundary.ReplaceAllString(frameType.Name(), "_$0")), needs, fields)
	r.frameType = frameType
	return r
}

func encodeFrameRow(t *testing.T, r matrixRow) []byte {
	m := reflect.New(r.frameType).Interface()
	decodeStrictly(t, r.request, m)
	if m, ok := m.(servertest.Message); ok {
		return m.AppendTo(nil)
	}
	frame, err := m.(interface{ AppendTo([]byte) ([]byte, error) }).AppendTo(nil)
	require.NoError(t, err)
	return frame
}

func (c *matrixClient) sendFrame(t *testing.T, r matrixRow) matrixResponse {
	return c.exchange(t, servertest.FrameOf(encodeFrameRow(t, r)))
}

func (c *matrixClient) sendCall(t *testing.T, r matrixRow) matrixResponse {
	return c.exchange(t, wire.CallRequest{Operation: r.name, Argument: []byte(r.request)})
}

func (c *matrixClient) exchange(t *testing.T, m servertest.Message) matrixResponse {
	require.NoError(t, c.native.SetDeadline(time.Now().Add(servertest.Patience)))
	p := servertest.PeerOn(t, c.native)
	p.Send(m)
	f := p.Frame()
	switch f.Type {
	case wire.TypeError:
		e, err := wire.ParseError(f.Payload)
		require.NoError(t, err)
		return judgeWireError(e.Code, e.Message)
	case wire.TypeFetchResponse:
		fetched, err := wire.Parse[wire.FetchResponse](f.Payload)
		require.NoError(t, err)
		if e := fetched.Partitions[0].Error; e != nil {
			return judgeWireError(e.Code, e.Message)
		}
	}
	return matrixResponse{outcomeServed, string(f.Payload)}
}

func judgeWireError(code wire.Code, text string) matrixResponse {
	outcomes := map[wire.Code]string{
		wire.CodeForbidden: outcomeForbidden, wire.CodeUnauthenticated: outcomeUnauthenticated,
	}
	return matrixResponse{cmp.Or(outcomes[code], outcomeFailed), text}
}

// sendForwarded passes an operation to the leader as a node does that has not checked the permissions.
func (c *matrixClient) sendForwarded(t *testing.T, r matrixRow) matrixResponse {
	head := servertest.Marshaled(t, map[string]any{"operation": r.name, "by": c.identity, "owner": c.identity.Name})
	text := string(c.node.Instance().Broker.ServeForwarded(fmt.Appendf(nil, "%s\n%s", head, r.request)))
	if e := servertest.Decoded[struct{ Error *errcode.Error }](t, text).Error; e != nil {
		return judgeWireError(e.Kind.Code(), text)
	}
	// Some operations have a result for each partition.
	var listed struct {
		Result []struct{ Error *errcode.Error }
	}
	if json.Unmarshal([]byte(text), &listed) == nil && len(listed.Result) > 0 && listed.Result[0].Error != nil {
		return judgeWireError(listed.Result[0].Error.Kind.Code(), text)
	}
	return matrixResponse{outcomeServed, text}
}

// sendOverHTTP distributes the argument of an operation over the path, the query and the body.
func (c *matrixClient) sendOverHTTP(t *testing.T, r matrixRow) matrixResponse {
	system := c.node.Instance().Broker.System()
	op, err := system.Operation(r.name)
	require.NoError(t, err)
	route, query := op.HTTP, url.Values{}
	members := servertest.Decoded[map[string]json.RawMessage](t, r.request)
	for name, value := range members {
		text := strings.Trim(string(value), `["]`)
		if strings.Contains(route, "{"+name+"}") {
			route = strings.Replace(route, "{"+name+"}", text, 1)
			delete(members, name)
		} else {
			query.Set(name, text)
		}
	}
	if strings.HasPrefix(route, "GET ") || strings.HasPrefix(route, "DELETE ") {
		return c.sendToRoute(t, row(route, "", "?"+query.Encode()))
	}
	return c.sendToRoute(t, row(route, "", string(servertest.Marshaled(t, members))))
}

func (c *matrixClient) sendToRoute(t *testing.T, r matrixRow) matrixResponse {
	route, body := r.name, r.request
	if strings.HasPrefix(body, "?") {
		route, body = route+body, ""
	}
	c.http.T = t
	switch status, text := c.http.Call(route, body); {
	case status < http.StatusBadRequest:
		return matrixResponse{outcomeServed, text}
	case status == http.StatusUnauthorized:
		return matrixResponse{outcomeUnauthenticated, text}
	case status == http.StatusForbidden:
		return matrixResponse{outcomeForbidden, text}
	default:
		return matrixResponse{outcomeFailed, text}
	}
}
