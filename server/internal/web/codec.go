package web

import (
	"cmp"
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
)

// codec decodes and encodes the keys and values of one request with their schemas. It caches nothing, so that a stream
// notices new schemas and revoked permissions. Its methods can wait, which sends the buffered part of the response.
// The memory of their results stays reserved until the caller releases it.
type codec struct {
	caller      *broker.Caller
	schemas     *registry.Service
	spent       time.Duration // on keys and values with schemas, and on the filter of a read
	filterTimer filterTimer
	// failure is the first error that is no property of a record, such as a lack of memory, or that says
	// that a read's filter has exceeded its limits. It ends all decoding.
	failure error
}

// newCodec returns the codec for the session's current request.
func (x *session) newCodec() codec {
	return codec{caller: &x.caller, schemas: x.server.options.Schemas}
}

// decodeRecord sets the decoded key and value of r. If c.failure is set afterwards, another attempt may decode more.
func (c *codec) decodeRecord(r *recordtext.Record) {
	r.DecodedKey = c.decode(r.Key)
	r.DecodedValue = c.decode(r.Value)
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
	parsed, err := c.schemas.ParsedSchema(c.caller, id)
	if err != nil {
		return nil, err
	}
	meter := c.caller.Meter
	before := meter.Taken()
	maxBytes := min(decodedBaseBytes+decodedFactor*len(payload), maxDecodedBytes)
	// Reserve only the result. The limit on concurrent conversions bounds the memory for the work.
	if err := meter.Take(limit.GrowthFactor * maxBytes); err != nil {
		return nil, err
	}
	var decoded *recordtext.Decoded
	decode := func() { decoded = recordtext.DecodePayload(parsed, id, payload, maxBytes) }
	if err := c.schemas.Convert(c.caller, decode); err != nil {
		return nil, err
	}
	// What remains is the JSON, and the names of its members, which are collected when it is validated.
	meter.Keep(before + len(decoded.JSON))
	return decoded, meter.Take((bodyFactor - 1) * len(decoded.JSON))
}

// finishStep accounts for the time of one key or value, and lets other connections run.
func (c *codec) finishStep(began time.Time) {
	c.spent += time.Since(began)
	c.caller.Meter.Yield()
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
	id, parsed, err := c.find(choice)
	if err != nil {
		return nil, err
	}
	meter := c.caller.Meter
	before := meter.Taken()
	if err := meter.Take(decodedBaseBytes + encodedFactor*len(text)); err != nil {
		return nil, err
	}
	var encoded []byte
	busy := c.schemas.Convert(c.caller,
		func() { encoded, err = recordtext.EncodeJSON(parsed, id, text, choice.Message) })
	if err := cmp.Or(busy, err); err != nil {
		return nil, err
	}
	// The result is copied once more, into a batch. Defaults can make it much longer than expected. Waiting for memory
	// would then let many requests hold such results.
	needed := before + cap(encoded) + len(encoded)
	meter.Keep(needed)
	if missing := needed - meter.Taken(); missing > 0 && !meter.TryTake(missing) {
		return nil, limit.ErrExhausted
	}
	return encoded, nil
}

// find returns the chosen schema and its id.
func (c *codec) find(choice recordtext.SchemaChoice) (int32, format.Schema, error) {
	if choice.Subject != "" {
		return c.schemas.ParsedVersion(c.caller, choice.Subject, choice.Version)
	}
	parsed, err := c.schemas.ParsedSchema(c.caller, choice.ID)
	return choice.ID, parsed, err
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
