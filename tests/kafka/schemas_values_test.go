package kafka

import (
	"encoding/json"
	"math/big"
	"time"

	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

// shopCustomer and shopOrder are the types that a Go program would use with the samples for Avro and JSON Schema.
type shopCustomer struct {
	Name string `avro:"name" json:"name"`
}

type shopOrder struct {
	ID       int64             `avro:"id" json:"id"`
	Customer shopCustomer      `avro:"customer" json:"customer"`
	Status   string            `avro:"status" json:"status"`
	Tags     map[string]string `avro:"tags" json:"tags"`
	Placed   time.Time         `avro:"placed" json:"placed,omitzero"`
	Total    *big.Rat          `avro:"total" json:"total,omitzero"`
	Note     *string           `avro:"note" json:"note,omitzero"`
}

// newValue returns a pointer to an empty value of the type with this full name.
func (c schemaCall) newValue(name string) (any, error) {
	if c.Schema.Type != sr.TypeProtobuf {
		if name == orderMessage {
			return &shopOrder{}, nil
		}
		return &shopCustomer{}, nil
	}
	var set descriptorpb.FileDescriptorSet
	if err := proto.Unmarshal(c.Descriptors, &set); err != nil {
		return nil, err
	}
	files, err := protodesc.NewFiles(&set)
	if err != nil {
		return nil, err
	}
	message, err := dynamicpb.NewTypes(files).FindMessageByName(protoreflect.FullName(name))
	if err != nil {
		return nil, err
	}
	return message.New().Interface(), nil
}

// parseValue converts the call's Value to what a serializer takes.
func (c schemaCall) parseValue() (any, error) {
	value, err := c.newValue(c.Message)
	if err != nil {
		return nil, err
	}
	if message, ok := value.(proto.Message); ok {
		return message, protojson.Unmarshal([]byte(c.Value), message)
	}
	return value, json.Unmarshal([]byte(c.Value), value)
}

// formatValue is the reverse of [schemaCall.parseValue].
func formatValue(value any) (string, error) {
	if message, ok := value.(proto.Message); ok {
		text, err := protojson.Marshal(message)
		return string(text), err
	}
	if order, ok := value.(*shopOrder); ok && order.Total != nil {
		value = struct {
			*shopOrder
			Total string `json:"total"` // big.Rat would print a fraction
		}{order, order.Total.FloatString(2)}
	}
	text, err := json.Marshal(value)
	return string(text), err
}
