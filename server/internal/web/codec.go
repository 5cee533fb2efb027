package web

import (
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/registry"
)

const (
	// The JSON of a key or value can have decodedBaseBytes, plus decodedFactor times the stored length, but at most
	// maxDecodedBytes. The limit depends on the length so that a small record needs only a small reservation.
	decodedBaseBytes = 128 << 10
	decodedFactor    = 100
	maxDecodedBytes  = 8 << 20
	// encodedFactor is the usual memory for an encoded key or value, as a multiple of the length of its JSON.
	encodedFactor = 4
	// maxCodecTime limits the decoding or encoding of a request that, unlike a read, cannot be continued with a cursor.
	maxCodecTime = 10 * time.Second
	// codecSlice is how long a codec keeps its slot, its working memory and its schemas.
	codecSlice = 250 * time.Microsecond
)

// codec decodes and encodes the keys and values of one request with their schemas. Its methods can wait, which sends
// the buffered part of the response. The memory of their results stays reserved until the caller releases it.
//
// Looking up a schema and acquiring a slot and memory take as long as converting a small value. So a codec keeps the
// three for codecSlice, but never while its request waits. Other users thus get their turn, and a stream notices new
// schemas and revoked permissions. The caller must call endSlice after the last conversion.
type codec struct {
	caller      *broker.Caller
	schemas     *registry.Service
	spent       time.Duration // on keys and values with schemas, and on the filter of a read
	filterTimer filterTimer

	sliceEnd     time.Time
	found        []foundSchema
	leaveSlot    func() // nil without a slot in limit.Limits.Conversions
	workingBytes int    // reserved for the result of the next conversion

	// failure is the first error that is no property of a record, such as a lack of memory, or that says
	// that a read's filter has exceeded its limits. It ends all decoding.
	failure error
}

// foundSchema is the result of looking up a schema.
type foundSchema struct {
	choice recordtext.SchemaChoice
	id     int32
	parsed format.Schema
}

// newCodec returns the codec for the session's current request.
func (x *session) newCodec() *codec {
	x.out.codec = &codec{caller: &x.caller, schemas: x.server.options.Schemas}
	return x.out.codec
}

// acquire gets a slot for conversions and at least n bytes of working memory, unless c has them already.
func (c *codec) acquire(n int) (err error) {
	if c.leaveSlot != nil && n <= c.workingBytes {
		return nil
	}
	c.release()
	if err := c.caller.Meter.Acquire(n); err != nil {
		return err
	}
	c.workingBytes = n
	c.leaveSlot, err = c.schemas.BeginConverting(c.caller)
	return err
}

// release gives back the slot and the working memory.
func (c *codec) release() {
	if c.leaveSlot != nil {
		c.leaveSlot()
		c.leaveSlot = nil
	}
	c.caller.Meter.Account.GiveBack(int64(c.workingBytes))
	c.workingBytes = 0
}

// endSlice gives up all that c keeps between conversions.
func (c *codec) endSlice() {
	c.release()
	c.found = nil
}

// keepResult reserves n bytes for the result of a conversion, without waiting. If they are not free, it uses the
// working memory, and returns how much is still missing.
func (c *codec) keepResult(n int) (missing int) {
	if c.caller.Meter.TryTake(n) {
		return 0
	}
	adopted := min(n, c.workingBytes)
	c.caller.Meter.Adopt(adopted)
	c.workingBytes -= adopted
	c.release()
	return n - adopted
}

// decodeRecord sets the decoded key and value of r. If c.failure is set afterwards, another attempt may decode more.
func (c *codec) decodeRecord(r *recordtext.Record) {
	r.DecodedKey = c.decode(r.Key)
	r.DecodedValue = c.decode(r.Value)
	if c.failure != nil || r.DecodedKey == nil && r.DecodedValue == nil {
		c.endSlice() // only conversions read the clock
	}
}

// decode returns nil unless data is in the wire format and the cluster uses schemas.
func (c *codec) decode(data []byte) *recordtext.Decoded {
	id, payload, ok := schema.Split(data)
	if !ok || !c.schemas.Used() {
		return nil
	}
	if c.failure == nil {
		decoded, err := c.decodePayload(id, payload)
		if err == nil {
			return decoded
		}
		switch errcode.Of(err).Kind {
		case errcode.UnknownSchema, errcode.InvalidSchema, errcode.SchemaTooLarge,
			errcode.SubjectForbidden, errcode.TooLarge:
			return &recordtext.Decoded{SchemaID: id, Err: err}
		}
		c.failure = err
	}
	return &recordtext.Decoded{SchemaID: id, Err: fmt.Errorf("temporary failure: %w", c.failure)}
}

// decodePayload returns an error if it does not get the schema or the memory.
func (c *codec) decodePayload(id int32, payload []byte) (*recordtext.Decoded, error) {
	defer c.finishStep(time.Now())
	s, err := c.find(recordtext.SchemaChoice{ID: id})
	if err != nil {
		return nil, err
	}
	maxBytes := min(decodedBaseBytes+decodedFactor*len(payload), maxDecodedBytes)
	// Reserve only the result. The limit on concurrent conversions bounds the memory for the work.
	if err := c.acquire(limit.GrowthFactor * maxBytes); err != nil {
		return nil, err
	}
	decoded := recordtext.DecodePayload(s.parsed, id, payload, maxBytes)
	// What remains is the JSON, and the names of its members, which are collected when it is validated.
	if missing := c.keepResult(bodyFactor * len(decoded.JSON)); missing > 0 {
		return decoded, c.caller.Meter.Take(missing)
	}
	return decoded, nil
}

// finishStep accounts for the time of one key or value. After codecSlice, it lets other connections run.
func (c *codec) finishStep(began time.Time) {
	took := time.Since(began)
	c.spent += took
	if began.Add(took).After(c.sliceEnd) {
		c.endSlice()
		c.caller.Meter.Yield()
		c.sliceEnd = time.Now().Add(codecSlice)
	}
}

// checkTime returns an error once the request has used up maxCodecTime.
func (c *codec) checkTime() error {
	if c.spent <= maxCodecTime {
		return nil
	}
	return errcode.New(errcode.Overloaded,
		"converting the records with their schemas has taken more than %s: retry with fewer records", maxCodecTime)
}

// encode implements [recordtext.Encoding.Encode].
func (c *codec) encode(choice recordtext.SchemaChoice, text []byte) ([]byte, error) {
	if err := c.checkTime(); err != nil {
		return nil, err
	}
	defer c.finishStep(time.Now())
	s, err := c.find(choice)
	if err != nil {
		return nil, err
	}
	if err := c.acquire(decodedBaseBytes + encodedFactor*len(text)); err != nil {
		return nil, err
	}
	encoded, err := recordtext.EncodeJSON(s.parsed, s.id, text, choice.Message)
	if err != nil {
		return nil, err
	}
	// The result is copied once more, into a batch. Defaults can make it much longer than expected. Waiting for memory
	// would then let many requests hold such results.
	if missing := c.keepResult(cap(encoded) + len(encoded)); missing > 0 && !c.caller.Meter.TryTake(missing) {
		return nil, limit.ErrExhausted
	}
	return encoded, nil
}

// find returns the chosen schema.
func (c *codec) find(choice recordtext.SchemaChoice) (s foundSchema, err error) {
	for i := range c.found {
		if c.found[i].choice == choice {
			return c.found[i], nil
		}
	}
	c.release() // the registry can wait for the leader or for the parser
	s = foundSchema{choice: choice, id: choice.ID}
	if choice.Subject != "" {
		s.id, s.parsed, err = c.schemas.ParsedVersion(c.caller, choice.Subject, choice.Version)
	} else {
		s.parsed, err = c.schemas.ParsedSchema(c.caller, choice.ID)
	}
	if err == nil {
		c.found = append(c.found, s)
	}
	return s, err
}

// recordErrorKind classifies an error of [recordtext.Object.Record].
func recordErrorKind(err error) errcode.Kind {
	if coded, ok := errors.AsType[*errcode.Error](err); ok {
		return coded.Kind
	}
	if _, ok := errors.AsType[*recordtext.EncodingError](err); ok {
		return errcode.InvalidRecord
	}
	return errcode.InvalidRequest
}
