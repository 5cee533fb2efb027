package server

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/storage"
)

// Kafka's clients connect to the same port as others. docs/kafka.md says what they can do. The log stores Kafka's record
// batches, so they are neither encoded nor decoded here.

const (
	// minKafkaRequest is the length of a request's key, version, correlation id and client id without a name.
	minKafkaRequest = 10
	// maxKafkaRequest is the default of Kafka's socket.request.max.bytes. Clients combine batches up to this length.
	maxKafkaRequest = 100 << 20
	// maxClientID is the length, in bytes, at which the name of a client is cut.
	maxClientID = 255
	// kafkaReadAhead is enough bytes to read a heartbeat or a small commit, with its length, in one system call.
	kafkaReadAhead = 128
	// minKafkaRate is the rate, in bytes per second, at which a request must arrive. Clients give up after 30 s or so.
	minKafkaRate = 1 << 20
	// The buffer for a request has at first freeKafkaFrame bytes, which cost nothing. When these have arrived, it gets
	// pooledKafkaFrame bytes if that is enough, or else up to wholeKafkaFrame, and then frameGrowth times as many in each step.
	freeKafkaFrame   = 4 << 10
	pooledKafkaFrame = 64 << 10
	wholeKafkaFrame  = 1<<20 + 64<<10 // most clients send at most 1 MiB of records
	frameGrowth      = 4
)

// startsKafka reports whether the first bytes of a connection are a request of Kafka's protocol: a length below 16 MiB, and
// an API key below 256. No message of Zue has type 0.
func startsKafka(b []byte) bool { return len(b) > 0 && b[0] == 0 && (len(b) < 5 || b[4] == 0) }

// errKafka ends a session's own protocol because the client speaks Kafka's.
var errKafka = errors.New("the client speaks Kafka's protocol")

// kafkaSession answers the requests of a Kafka client, in order. It appends like a session: while appends are in flight, it
// reads on.
type kafkaSession struct {
	*session
	ahead  [kafkaReadAhead]byte
	unread []byte // the next bytes from the client
	frame  []byte // of the current request; see growFrame
	client string // the name that the client gives itself
	sasl   saslLogin
	// The user of the current request, and the table that it is from.
	caller *users.User
	users  *userTable

	streaming bool        // the session does not expect a long wait: see run
	longPoll  *kafkaFetch // waits for records; nil: the session waits for a request
}

// kafkaAPI describes how the server answers one type of request.
type kafkaAPI struct {
	min, max int16
	// answer answers a request, now or when its appends complete.
	answer func(k *kafkaSession, correlation int32, r kmsg.Request) error
}

// kafkaAPIs has the supported requests by their keys. It is set by init, because the answer to one of them lists all.
var kafkaAPIs map[int16]kafkaAPI

func init() {
	kafkaAPIs = map[int16]kafkaAPI{
		// Versions 0 to 2 are refused. But without them, librdkafka before 2.11.1 does not compress.
		int16(kmsg.Produce):                 {0, 9, kafkaWith((*kafkaSession).produce)},
		int16(kmsg.Fetch):                   {4, 12, kafkaWith((*kafkaSession).fetch)},
		int16(kmsg.ListOffsets):             {1, 6, kafkaAnswer((*kafkaSession).listOffsets)},
		int16(kmsg.Metadata):                {0, 9, kafkaLargeAnswer((*kafkaSession).metadata)},
		int16(kmsg.ApiVersions):             {0, 3, kafkaAnswer((*kafkaSession).versions)},
		int16(kmsg.CreateTopics):            {2, 5, kafkaLargeAnswer((*kafkaSession).createTopics)},
		int16(kmsg.DeleteTopics):            {1, 4, kafkaAnswer((*kafkaSession).deleteTopics)},
		int16(kmsg.DeleteRecords):           {0, 2, kafkaAnswer((*kafkaSession).deleteRecords)},
		int16(kmsg.InitProducerID):          {0, 4, kafkaAnswer((*kafkaSession).initProducerID)},
		int16(kmsg.OffsetForLeaderEpoch):    {2, 4, kafkaAnswer((*kafkaSession).offsetForLeaderEpoch)},
		int16(kmsg.DescribeConfigs):         {0, 4, kafkaLargeAnswer((*kafkaSession).describeConfigs)},
		int16(kmsg.IncrementalAlterConfigs): {0, 1, kafkaAnswer((*kafkaSession).alterConfigs)},
		int16(kmsg.CreatePartitions):        {0, 3, kafkaAnswer((*kafkaSession).createPartitions)},
		int16(kmsg.DescribeCluster):         {0, 0, kafkaAnswer((*kafkaSession).describeCluster)},

		// librdkafka compresses with lz4 only if there is version 0 of FindCoordinator.
		int16(kmsg.FindCoordinator): {0, 3, kafkaAnswer((*kafkaSession).findCoordinator)},
		int16(kmsg.JoinGroup):       {0, 8, kafkaLargeAnswer((*kafkaSession).joinGroup)},
		int16(kmsg.SyncGroup):       {0, 5, kafkaLargeAnswer((*kafkaSession).syncGroup)},
		int16(kmsg.Heartbeat):       {0, 4, kafkaAnswer((*kafkaSession).heartbeat)},
		int16(kmsg.LeaveGroup):      {0, 5, kafkaAnswer((*kafkaSession).leaveGroup)},
		int16(kmsg.OffsetCommit):    {2, 8, kafkaAnswer((*kafkaSession).commitOffsets)},
		int16(kmsg.OffsetFetch):     {1, 7, kafkaLargeAnswer((*kafkaSession).fetchOffsets)},
		int16(kmsg.ListGroups):      {0, 4, kafkaLargeAnswer((*kafkaSession).listGroups)},
		int16(kmsg.DescribeGroups):  {0, 5, kafkaLargeAnswer((*kafkaSession).describeGroups)},
		int16(kmsg.DeleteGroups):    {0, 2, kafkaAnswer((*kafkaSession).deleteGroups)},

		int16(kmsg.ConsumerGroupHeartbeat): {0, 1, kafkaAnswer((*kafkaSession).refuseNewerGroup)},

		int16(kmsg.SASLHandshake):    {0, 1, kafkaAnswer((*kafkaSession).saslHandshake)},
		int16(kmsg.SASLAuthenticate): {0, 2, kafkaWith((*kafkaSession).saslAuthenticate)},
		int16(kmsg.DescribeACLs):     {0, 2, kafkaAnswer((*kafkaSession).describeACLs)},
		int16(kmsg.CreateACLs):       {0, 2, kafkaAnswer((*kafkaSession).createACLs)},
		int16(kmsg.DeleteACLs):       {0, 2, kafkaAnswer((*kafkaSession).deleteACLs)},
	}
}

// kafkaWith returns the answer function of an API for a function with the type of its request.
func kafkaWith[R kmsg.Request](do func(*kafkaSession, int32, R) error) func(*kafkaSession, int32, kmsg.Request) error {
	return func(k *kafkaSession, correlation int32, r kmsg.Request) error {
		return do(k, correlation, r.(R))
	}
}

// kafkaAnswer is like kafkaWith, for a function that fills in the response to a request.
func kafkaAnswer[R kmsg.Request, A kmsg.Response](do func(*kafkaSession, R, A)) func(*kafkaSession, int32, kmsg.Request) error {
	return kafkaLargeAnswer(func(k *kafkaSession, r R, a A) error {
		do(k, r, a)
		return nil
	})
}

// kafkaLargeAnswer is like kafkaAnswer, for a response that can be much larger than its request. The function takes the
// memory for it. If that fails, the connection ends, because Kafka has no error for it.
func kafkaLargeAnswer[R kmsg.Request, A kmsg.Response](do func(*kafkaSession, R, A) error) func(*kafkaSession, int32, kmsg.Request) error {
	return func(k *kafkaSession, correlation int32, r kmsg.Request) error {
		a := r.ResponseKind().(A)
		if err := do(k, r.(R), a); err != nil {
			return &kafkaFault{fmt.Errorf("%s: %w", kmsg.NameForKey(a.Key()), err)}
		}
		k.respond(correlation, a)
		return nil
	}
}

// isKafka reports whether a session has ended because the client speaks Kafka's protocol.
func (c *session) isKafka(err error) bool {
	return !c.server.opts.NoKafka && !c.overLimit && (err == errKafka || errors.As(err, new(*wire.FrameError)) && !c.gotRequest && startsKafka(c.dec.Unread()))
}

func newKafkaSession(c *session) *kafkaSession {
	k := &kafkaSession{session: c}
	k.unread, c.dec = append(k.ahead[:0], c.dec.Unread()...), nil
	c.memory.GiveBack(int64(c.inputBytes))
	c.inputBytes = 0
	return k
}

// run answers requests until the client disconnects, sends an invalid one, or stop is called.
//
// Each consumer has several connections, which mostly wait. Answering grows a stack to 8 KiB or more, and a stack
// rarely shrinks. So before a long wait, the session moves to a new goroutine.
func (k *kafkaSession) run() {
	defer k.closeAfterPanic()
	for {
		var err error
		if k.longPoll != nil {
			err = k.finishFetch()
		} else if err = k.awaitRequest(); err == nil {
			err = k.handle()
		}
		if err == nil {
			err = k.prepareWait()
		}
		if err != nil {
			k.end(err)
			return
		}
		if !k.streaming {
			go k.run()
			return
		}
	}
}

// prepareWait sends the answers, and returns the buffers.
func (k *kafkaSession) prepareWait() error {
	if err := k.flush(); err != nil {
		return err
	}
	k.parkBuffers()
	k.dropFrame()
	if k.longPoll == nil {
		k.freeRequest()
	}
	k.awaitWindow(k.server.window())
	if err := k.writeError(); err != nil {
		return err
	}
	return k.deadline(time.Time{})
}

// awaitRequest waits until k.unread begins with the length field of the next request.
func (k *kafkaSession) awaitRequest() error {
	if len(k.unread) >= 4 {
		return nil
	}
	old := copy(k.ahead[:], k.unread)
	n, err := io.ReadAtLeast(k.conn, k.ahead[old:], 4-old)
	k.unread = k.ahead[:old+n]
	return err
}

// readFrame reads the next request into k.frame.
func (k *kafkaSession) readFrame() error {
	n := int(binary.BigEndian.Uint32(k.unread))
	most := int(min(maxKafkaRequest, k.server.limits.plan.request*frameGrowth/(frameGrowth+1)))
	if k.guest != nil {
		most = guestFrame
	}
	if n < minKafkaRequest && !k.sasl.bare || n > most {
		if n > most && k.guest == nil { // otherwise more memory would not help
			k.server.limits.requests.TooLarge.Add()
		}
		return &kafkaFault{fmt.Errorf("request of %d bytes: must have %d to %d", n, minKafkaRequest, most)}
	}
	k.unread = k.unread[4:]
	if n > len(k.unread) {
		if err := k.deadline(time.Now().Add(k.server.frameTimeout + time.Duration(n)*time.Second/minKafkaRate)); err != nil {
			return err
		}
	}
	for len(k.frame) < n {
		if len(k.frame) == cap(k.frame) {
			if err := k.growFrame(n); err != nil {
				return err
			}
		}
		room := k.frame[len(k.frame):min(cap(k.frame), n)]
		read := copy(room, k.unread)
		k.unread = k.unread[read:]
		var err error
		if read == 0 {
			k.memory.AwaitClient(k.hangUp)
			read, err = k.conn.Read(room)
			k.memory.Resume(read)
		}
		if k.frame = k.frame[:len(k.frame)+read]; err != nil && len(k.frame) < n {
			return fmt.Errorf("read a request: %w", err)
		}
	}
	return nil
}

var kafkaFrames = sync.Pool{New: func() any { return new([pooledKafkaFrame]byte) }}

// growFrame moves a request of n bytes, whose buffer is full, to a larger one. So a length alone costs no memory.
func (k *kafkaSession) growFrame(n int) error {
	size := n
	switch had := len(k.frame); {
	case had == 0:
		size = min(n, freeKafkaFrame)
	case n <= pooledKafkaFrame:
		size = pooledKafkaFrame
	default:
		for size > max(wholeKafkaFrame, had*frameGrowth) {
			size = (size + frameGrowth - 1) / frameGrowth
		}
	}
	if err := k.take(size); err != nil {
		return err
	}
	var frame []byte
	if size == pooledKafkaFrame {
		frame = kafkaFrames.Get().(*[pooledKafkaFrame]byte)[:0]
	} else {
		frame = make([]byte, 0, size)
	}
	k.frame = append(frame, k.frame...)
	k.keep(size)
	return nil
}

// dropFrame ends the use of k.frame, and of the bytes in the decoded request.
func (k *kafkaSession) dropFrame() {
	if cap(k.frame) == pooledKafkaFrame {
		kafkaFrames.Put((*[pooledKafkaFrame]byte)(k.frame[:pooledKafkaFrame]))
	}
	k.frame = nil
}

// deadline sets the read deadline, unless the server is stopping.
func (k *kafkaSession) deadline(t time.Time) error {
	if err := k.conn.SetReadDeadline(t); err != nil {
		return err
	}
	if stopBy := k.stopBy.Load(); stopBy != 0 { // stop may have set its deadline before
		if time.Now().UnixNano() > stopBy {
			return os.ErrDeadlineExceeded
		}
		return k.conn.SetReadDeadline(time.Now().Add(drainPause))
	}
	return nil
}

// handle reads and answers the request whose size has arrived.
func (k *kafkaSession) handle() error {
	k.takeTurn()
	if err := k.readFrame(); err != nil {
		return err
	}
	if !k.countRequest() {
		return &kafkaFault{errNoLogin}
	}
	if k.server.cluster.removed() { // clients keep asking a node while they are connected to it
		return &kafkaFault{errRemoved}
	}
	if k.sasl.bare {
		return k.saslBare()
	}
	be := binary.BigEndian
	key, version, correlation := int16(be.Uint16(k.frame)), int16(be.Uint16(k.frame[2:])), int32(be.Uint32(k.frame[4:]))
	api, supported := kafkaAPIs[key]
	if !supported {
		return &kafkaFault{fmt.Errorf("%s: %w", kmsg.NameForKey(key), kerr.UnsupportedVersion)}
	}
	r := kmsg.RequestForKey(key)
	if r.SetVersion(version); key == int16(kmsg.ApiVersions) && version > api.max {
		r.SetVersion(0) // the client tries again with one of the versions in the answer
		k.respond(correlation, k.unsupported(r))
		return nil
	}
	if version < api.min || version > api.max {
		return &kafkaFault{fmt.Errorf("%s, version %d: %w", kmsg.NameForKey(key), version, kerr.UnsupportedVersion)}
	}
	if err := k.authorize(kmsg.Key(key)); err != nil {
		return err
	}
	if err := k.decode(r); err != nil {
		return &kafkaFault{fmt.Errorf("%s, version %d: %w", kmsg.NameForKey(key), version, err)}
	}
	if key != int16(kmsg.Produce) {
		k.awaitAnswers() // so that the answers are in order, and reads see earlier appends
		if err := k.writeError(); err != nil {
			return err
		}
	}
	k.streaming = key == int16(kmsg.Produce) || key == int16(kmsg.Fetch) || key == int16(kmsg.OffsetCommit)
	return api.answer(k, correlation, r)
}

// decode decodes k.frame into r, when it has the memory for that.
func (k *kafkaSession) decode(r kmsg.Request) error {
	client, body, err := afterKafkaHeader(k.frame, r.IsFlexible())
	if err != nil {
		return err
	}
	if client = client[:min(len(client), maxClientID)]; string(client) != k.client {
		k.client = string(client)
	}
	memory, err := scanRequest(r, body)
	if err != nil {
		return err
	}
	if err := k.take(memory); err != nil {
		return err
	}
	return r.ReadFrom(body)
}

// afterKafkaHeader returns the name of the client in the header of a request, and the request after the header.
func afterKafkaHeader(b []byte, flexible bool) (client, body []byte, err error) {
	name := int(int16(binary.BigEndian.Uint16(b[8:])))
	b = b[10:]
	if name > len(b) {
		return nil, nil, io.ErrUnexpectedEOF
	}
	client, b = b[:max(name, 0)], b[max(name, 0):]
	if !flexible {
		return client, b, nil
	}
	tags, n := binary.Uvarint(b)
	for b = b[max(n, 0):]; n > 0 && tags > 0; tags-- {
		if _, n = binary.Uvarint(b); n <= 0 {
			break
		}
		b = b[n:]
		var size uint64
		if size, n = binary.Uvarint(b); n <= 0 || size > uint64(len(b)-n) {
			return nil, nil, io.ErrUnexpectedEOF
		}
		b = b[n+int(size):]
	}
	if n <= 0 {
		return nil, nil, io.ErrUnexpectedEOF
	}
	return client, b, nil
}

// respond appends a response to the answers.
func (k *kafkaSession) respond(correlation int32, a kmsg.Response) {
	k.takeBuffers()
	k.out = appendKafka(k.out, correlation, a)
}

// appendKafka appends a response with its header.
func appendKafka(out []byte, correlation int32, a kmsg.Response) []byte {
	at := len(out)
	out = binary.BigEndian.AppendUint32(append(out, 0, 0, 0, 0), uint32(correlation))
	if a.IsFlexible() && a.Key() != int16(kmsg.ApiVersions) {
		out = append(out, 0)
	}
	out = a.AppendTo(out)
	binary.BigEndian.PutUint32(out[at:], uint32(len(out)-at-4))
	return out
}

// unsupported returns the answer to a request for versions whose own version is too new.
func (k *kafkaSession) unsupported(r kmsg.Request) kmsg.Response {
	a := r.ResponseKind().(*kmsg.ApiVersionsResponse)
	k.versions(r.(*kmsg.ApiVersionsRequest), a)
	a.ErrorCode = kerr.UnsupportedVersion.Code
	return a
}

// versions lists the supported requests.
func (k *kafkaSession) versions(_ *kmsg.ApiVersionsRequest, a *kmsg.ApiVersionsResponse) {
	a.ApiKeys = make([]kmsg.ApiVersionsResponseApiKey, 0, len(kafkaAPIs))
	for key := range int16(len(kafkaAPIs) * 10) {
		if api, supported := kafkaAPIs[key]; supported {
			a.ApiKeys = append(a.ApiKeys, kmsg.ApiVersionsResponseApiKey{ApiKey: key, MinVersion: api.min, MaxVersion: api.max})
		}
	}
}

// end closes the connection after the last answer.
func (k *kafkaSession) end(err error) {
	defer k.close()
	if k.longPoll != nil {
		k.longPoll.recycle()
	}
	k.awaitAnswers()
	switch {
	case err == io.EOF:
	case errors.Is(err, os.ErrDeadlineExceeded) && k.stopBy.Load() != 0:
		if k.flush() == nil {
			k.linger(lingerStopping)
		}
	case errors.As(err, new(*kafkaFault)):
		k.server.guests.warn("closed the connection of a Kafka client", k.conn, "err", err)
	default:
		k.server.logger.Debug("connection lost", "client", k.conn.RemoteAddr().String(), "err", err)
	}
}

// kafkaFault is why a request cannot be answered. As with Kafka, the connection ends.
type kafkaFault struct{ error }

func (e *kafkaFault) Unwrap() error { return e.error }

// kafkaErrors has Kafka's errors for the codes of refusals.
var kafkaErrors = map[wire.Code]*kerr.Error{
	wire.CodeInvalidOffset:      kerr.OffsetOutOfRange,
	wire.CodeIOError:            kerr.KafkaStorageError,
	wire.CodeSerialization:      kerr.MessageTooLarge,
	wire.CodeInvalidMessage:     kerr.InvalidRecord,
	wire.CodeLogFull:            kerr.KafkaStorageError,
	wire.CodeOverloaded:         kerr.RequestTimedOut,
	wire.CodeProducerFenced:     kerr.InvalidProducerEpoch,
	wire.CodeUnknownProducer:    kerr.UnknownProducerID,
	wire.CodeSequenceGap:        kerr.OutOfOrderSequenceNumber,
	wire.CodeDuplicateForgotten: kerr.DuplicateSequenceNumber,
	wire.CodeNotLeader:          kerr.NotLeaderForPartition,
	wire.CodeQuorumFailed:       kerr.NotLeaderForPartition,
	wire.CodeReplicationTimeout: kerr.RequestTimedOut,
	wire.CodeInsufficientISR:    kerr.NotEnoughReplicas,
	wire.CodeUnknownTopic:       kerr.UnknownTopicOrPartition,
	wire.CodeTopicExists:        kerr.TopicAlreadyExists,
	wire.CodeInvalidTopic:       kerr.InvalidTopicException,
	wire.CodeUnauthenticated:    kerr.SaslAuthenticationFailed,
	wire.CodeForbidden:          kerr.TopicAuthorizationFailed,
	wire.CodeInvalidUser:        kerr.InvalidRequest,
	wire.CodeUnknownUser:        kerr.InvalidRequest,
}

// kafkaError returns the code and the text for a failed request; 0 and nil if err is nil.
func (s *service) kafkaError(err error) (code int16, message *string) {
	if err == nil {
		return 0, nil
	}
	if own := (*kerr.Error)(nil); errors.As(err, &own) {
		return own.Code, new(shorten(err.Error()))
	}
	e := s.refusal(err, 0)
	is, known := kafkaErrors[e.Code]
	if !known || storage.DamageIn(err) != nil {
		is = kerr.KafkaStorageError
	}
	return is.Code, &e.Message
}
