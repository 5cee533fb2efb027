package recordtext

import (
	"cmp"
	"errors"
	"fmt"
	"math"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/internal/schema/format"
)

// SchemaChoice selects the schema with which JSON is encoded, either by its id or as a version of a subject.
type SchemaChoice struct {
	ID      int32
	Subject string
	Version int32  // 0: the latest
	Message string // the Protobuf message type; "": the schema's first
}

// Encoding says how the JSON of keys and values becomes Confluent's wire format.
type Encoding struct {
	// Encode looks up a schema, and calls [EncodeJSON]. If it is nil, only raw keys and values are accepted.
	Encode func(choice SchemaChoice, text []byte) ([]byte, error)
	// Key and Value, if they have a subject, apply to all records that do not name a subject themselves.
	Key, Value SchemaChoice
}

// EncodingError reports a key or value that cannot be encoded, or whose members about its schema contradict each other.
type EncodingError struct {
	Part string // "key" or "value"
	Err  error
}

// Error implements error.
func (e *EncodingError) Error() string { return e.Part + ": " + e.Err.Error() }

// Unwrap returns the cause.
func (e *EncodingError) Unwrap() error { return e.Err }

// EncodeJSON returns text in the wire format of the schema s, which has this id.
func EncodeJSON(s format.Schema, id int32, text []byte, message string) ([]byte, error) {
	encoded, err := s.Encode(schema.AppendHeader(nil, id), text, message)
	if err != nil {
		return nil, fmt.Errorf("does not match schema %d: %w", id, err)
	}
	return encoded, nil
}

// EncodeKey encodes a key that is JSON text, if e has a subject for keys. A null key stays null.
func (e *Encoding) EncodeKey(text []byte) ([]byte, error) { return e.encode("key", e.Key, text) }

// EncodeValue encodes a value that is JSON text, if e has a subject for values. A tombstone stays a tombstone.
func (e *Encoding) EncodeValue(text []byte) ([]byte, error) { return e.encode("value", e.Value, text) }

// encode encodes text, unless it is nil or no schema is chosen. part is "key" or "value".
func (e *Encoding) encode(part string, choice SchemaChoice, text []byte) ([]byte, error) {
	if text == nil || choice.Subject == "" && choice.ID == 0 {
		return text, nil
	}
	if e.Encode == nil {
		return nil, &EncodingError{part, errors.New("the raw bytes are missing")}
	}
	encoded, err := e.Encode(choice, text)
	if err != nil {
		return nil, &EncodingError{part, err}
	}
	return encoded, nil
}

// ValueMembers are the members of an [Object] that concern its value's schema. It is exported for the JSON decoder.
type ValueMembers struct {
	Decoded     jsontext.Value `json:"value_decoded"`
	Checksum    string         `json:"value_decoded_checksum"`
	DecodeError string         `json:"value_decode_error"`
	SchemaID    *Integer       `json:"value_schema_id"`
	Subject     *string        `json:"value_subject"`
	Version     *Integer       `json:"value_version"`
	Message     string         `json:"value_message"`
}

// KeyMembers is like [ValueMembers], for the key.
type KeyMembers struct {
	Decoded     jsontext.Value `json:"key_decoded"`
	Checksum    string         `json:"key_decoded_checksum"`
	DecodeError string         `json:"key_decode_error"`
	SchemaID    *Integer       `json:"key_schema_id"`
	Subject     *string        `json:"key_subject"`
	Version     *Integer       `json:"key_version"`
	Message     string         `json:"key_message"`
}

// partInput is all that an [Object] says about its key, or about its value.
type partInput struct {
	*ValueMembers        // may be nil
	name          string // "key" or "value"
	raw           []byte
	hasRaw        bool // also true for a tombstone
}

// keyAndValue returns the bytes to store for the record's key and value.
func (in *Object) keyAndValue(e *Encoding) (key, value []byte, err error) {
	hasDecodedValue := in.ValueMembers != nil && in.ValueMembers.Decoded != nil
	if !in.hasValue() && !hasDecodedValue {
		return nil, nil, errNoValue
	}
	if key, value, err = in.bytes(); err != nil {
		return nil, nil, err
	}
	if in.ValueExact != nil {
		// "value_exact" is a copy of a JSON value with its original white space. Use it, unless the two disagree.
		value = []byte(*in.ValueExact)
		if !sameTokens(in.Value, value) || !embeddable(value) {
			return nil, nil, errors.New(
				`"value_exact" is not the JSON of "value": remove it if you have changed the value`)
		}
	}
	key, err = e.encodePart(partInput{(*ValueMembers)(in.KeyMembers), "key", key, key != nil}, e.Key)
	if err != nil {
		return nil, nil, err
	}
	value, err = e.encodePart(partInput{in.ValueMembers, "value", value, in.hasValue()}, e.Value)
	return key, value, err
}

// encodePart returns the bytes to store for a key or value. forAll is e.Key or e.Value.
func (e *Encoding) encodePart(p partInput, forAll SchemaChoice) ([]byte, error) {
	if p.ValueMembers == nil {
		return e.encode(p.name, forAll, p.raw)
	}
	choice, text, err := p.choose(forAll)
	if err != nil {
		return nil, &EncodingError{p.name, err}
	}
	return e.encode(p.name, choice, text)
}

// choose returns the JSON to encode and its schema, or else the raw bytes and no schema.
func (p *partInput) choose(forAll SchemaChoice) (choice SchemaChoice, text []byte, err error) {
	if choice, err = p.ownChoice(); err != nil {
		return choice, nil, err
	}
	isTombstone := p.hasRaw && p.raw == nil
	switch {
	case forAll.Subject != "" && choice.Subject == "" && !isTombstone:
		forAll.Message = cmp.Or(forAll.Message, choice.Message)
		if p.Decoded == nil {
			return forAll, p.raw, nil
		}
		return forAll, p.Decoded, nil
	case p.hasRaw || p.Decoded == nil:
		return SchemaChoice{}, p.raw, p.checkAgreesWithRaw(choice)
	case (choice.Subject == "") == (choice.ID == 0):
		return choice, nil, p.errorf(`"%[1]s_decoded" needs either "%[1]s_subject" or "%[1]s_schema_id", but not both`)
	}
	return choice, p.Decoded, nil
}

// ownChoice returns the schema that the members name, if any.
func (p *partInput) ownChoice() (SchemaChoice, error) {
	choice := SchemaChoice{Message: p.Message}
	for _, n := range []*Integer{p.SchemaID, p.Version} {
		if n != nil && (*n < 1 || *n > math.MaxInt32) {
			return choice, p.errorf(`"%[1]s_schema_id" and "%[1]s_version" must be between 1 and 2147483647`)
		}
	}
	if p.SchemaID != nil {
		choice.ID = int32(*p.SchemaID)
	}
	if p.Version != nil {
		choice.Version = int32(*p.Version)
	}
	if p.Subject != nil {
		choice.Subject = *p.Subject
	}
	if choice.Subject == "" && (p.Subject != nil || p.Version != nil) {
		return choice, p.errorf(`"%s_subject" is empty or missing`)
	}
	return choice, nil
}

// checkAgreesWithRaw returns an error if storing the raw bytes would ignore something that the user has asked for.
func (p *partInput) checkAgreesWithRaw(choice SchemaChoice) error {
	if p.Decoded != nil {
		if checksum, err := checksumOf(p.Decoded, p.Message); err != nil || checksum != p.Checksum {
			return p.errorf(`"%[1]s_decoded" was changed or added, but the record also has raw bytes: ` +
				`remove "%[1]s" and "%[1]s_base64" to encode the JSON, or "%[1]s_decoded" to store the bytes`)
		}
	}
	if p.raw == nil { // null has no schema
		return nil
	}
	rawID, _, _ := schema.Split(p.raw)
	if choice.Subject != "" || choice.ID != 0 && choice.ID != rawID {
		return p.errorf(`raw bytes cannot be given another schema: write the JSON as "%[1]s_decoded", ` +
			`without "%[1]s" and "%[1]s_base64", or remove "%[1]s_subject" and "%[1]s_schema_id"`)
	}
	return nil
}

// errorf returns an error in whose message the only operand is "key" or "value".
func (p *partInput) errorf(message string) error { return fmt.Errorf(message, p.name) }
