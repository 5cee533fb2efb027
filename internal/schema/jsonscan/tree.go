package jsonscan

import (
	"bytes"
	"fmt"

	"github.com/go-json-experiment/json/jsontext"
)

// Value is parsed JSON that keeps the order of members and the spelling of numbers.
type Value struct {
	Kind  jsontext.Kind
	Key   string   // if the value is a member of an object
	Text  string   // of a string, a number or a literal
	Items []*Value // of an array or an object
}

// Absent stands for a member that an object does not have.
var Absent = &Value{}

// Get searches an object for a member.
func (v *Value) Get(key string) *Value {
	for _, member := range v.Items {
		if member.Key == key {
			return member
		}
	}
	return Absent
}

// String describes the value for an error message.
func (v *Value) String() string {
	switch v.Kind {
	case 0:
		return "nothing"
	case '{':
		return "an object"
	case '[':
		return "an array"
	case '"':
		return fmt.Sprintf("%.80q", v.Text)
	}
	return fmt.Sprintf("%.80s", v.Text)
}

// ReadTree reads a whole value. After the first token of each value in it, check is called to enforce the caller's
// limits, which must include the depth.
//
// If the reader allows duplicate names, as Java does in a schema, a name gets its first position and its last value.
func (r *Reader) ReadTree(check func(isMember bool) error) (*Value, error) {
	t := treeReader{Reader: r, chunkSize: 1}
	if !r.allowDuplicateNames {
		t.chunkSize = min(bytes.Count(r.input, []byte(","))+2, 256)
	}
	return t.read(check, false)
}

type treeReader struct {
	*Reader
	// The values of a record are allocated chunkSize at a time. Those of a schema are not, because a value that the
	// parsed schema keeps, such as a default, would keep its whole chunk in memory.
	chunkSize int
	chunk     []Value
}

func (t *treeReader) read(check func(isMember bool) error, isMember bool) (*Value, error) {
	if len(t.chunk) == 0 {
		t.chunk = make([]Value, t.chunkSize)
	}
	v := &t.chunk[0]
	t.chunk = t.chunk[1:]
	if isMember {
		if err := t.Next(); err != nil {
			return nil, err
		}
		v.Key = t.Text
	}
	if err := t.Next(); err != nil {
		return nil, err
	}
	v.Kind, v.Text = t.Kind, t.Text
	if err := check(isMember); err != nil || v.Kind != '{' && v.Kind != '[' {
		return v, err
	}
	return v, t.readItems(check, v)
}

func (t *treeReader) readItems(check func(isMember bool) error, v *Value) error {
	items := make([]*Value, 0, 16)
	for t.More() {
		item, err := t.read(check, v.Kind == '{')
		if err != nil {
			return err
		}
		items = append(items, item)
	}
	if t.allowDuplicateNames && v.Kind == '{' {
		items = withoutRepeatedKeys(items)
	}
	v.Items = make([]*Value, len(items))
	copy(v.Items, items)
	return t.Next()
}

func withoutRepeatedKeys(members []*Value) []*Value {
	positions := map[string]int{}
	for _, member := range members {
		if _, ok := positions[member.Key]; !ok {
			positions[member.Key] = len(positions)
		}
		members[positions[member.Key]] = member
	}
	return members[:len(positions)]
}
