package comparison

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// flatResponse is a response in a form that can be compared. For the path of each struct, such as
// Topics[orders].Partitions[0], it has the fields whose values are not the default.
type flatResponse map[string]map[string]string

// root is the path of the response itself.
const root = "."

// keys are the fields that name an element of a list. The first one that is set counts. Other elements have their
// position.
var keys = []string{
	"Topic", "TopicID", "Partition", "Group", "GroupID", "Key", "Name", "ResourceName", "MemberID", "ApiKey", "NodeID", "User", "TransactionalID",
}

// labels replace the values that a server chooses.
type labels struct {
	prefix string // of the script's names
	epoch  int32  // of a new topic
	known  map[string]string
	counts map[string]int
}

func newLabels(prefix string, epoch int32) labels {
	return labels{prefix: prefix, epoch: epoch, known: map[string]string{}, counts: map[string]int{}}
}

// label returns the label of a value. The nth value of a kind is kind#n.
func (l *labels) label(kind, value string) string {
	if l.known[value] == "" {
		l.counts[kind]++
		l.known[value] = fmt.Sprintf("%s#%d", kind, l.counts[kind])
	}
	return l.known[value]
}

// describe flattens a struct, or a pointer to one.
func (l *labels) describe(response any) flatResponse {
	a := flatResponse{}
	l.addStruct(a, root, reflect.Indirect(reflect.ValueOf(response)))
	return a
}

func (l *labels) addStruct(a flatResponse, path string, v reflect.Value) {
	fields, defaults := map[string]string{}, reflect.New(v.Type())
	if d, ok := defaults.Interface().(interface{ Default() }); ok {
		d.Default()
	}
	a[path] = fields
	for i := range v.NumField() {
		name, f, usual := v.Type().Field(i).Name, v.Field(i), defaults.Elem().Field(i)
		below := strings.TrimPrefix(path+"."+name, root+".")
		if !v.Type().Field(i).IsExported() || name == "Version" && path == root || reflect.DeepEqual(f.Interface(), usual.Interface()) {
			continue
		}
		hasBatches := name == "RecordBatches" || name == "Records" && v.Type() == reflect.TypeFor[kmsg.ShareFetchResponseTopicPartition]()
		switch tags, isTags := f.Interface().(kmsg.Tags); {
		case isTags:
			tags.Each(func(key uint32, value []byte) { fields[fmt.Sprint("Tag", key)] = l.text(string(value)) })
		case reflect.Indirect(f).Kind() == reflect.Struct:
			l.addStruct(a, below, reflect.Indirect(f))
		case hasBatches && f.Len() > 0:
			l.addList(a, below, reflect.ValueOf(decodeBatches(f.Bytes())))
		case f.Kind() == reflect.Slice && f.Type().Elem().Kind() == reflect.Struct && f.Len() > 0:
			l.addList(a, below, f)
		default:
			if value := l.value(v, name, f); value != fmt.Sprint(usual.Interface()) {
				fields[name] = value
			}
		}
	}
}

// foreign matches the names of all scripts.
var foreign = regexp.MustCompile(`zz[0-9a-f]{8}-`)

func (l *labels) addList(a flatResponse, path string, list reflect.Value) {
	seen := map[string]int{}
	for i := range list.Len() {
		key, field := l.key(list.Index(i))
		if foreign.MatchString(key) {
			continue
		}
		key = cmp.Or(key, strconv.Itoa(i))
		if seen[key]++; seen[key] > 1 {
			key += fmt.Sprintf(" again %d", seen[key]-1)
		}
		below := path + "[" + key + "]"
		l.addStruct(a, below, list.Index(i))
		delete(a[below], field)
	}
}

// key returns the name of an element, and the field that has it.
func (l *labels) key(element reflect.Value) (key, field string) {
	for _, field := range keys {
		f := element.FieldByName(field)
		if !f.IsValid() || f.IsZero() && !f.CanInt() {
			continue
		}
		return strings.Trim(l.value(element, field, f), `"`), field
	}
	return "", ""
}

// value returns the text for a field of a struct.
func (l *labels) value(of reflect.Value, name string, f reflect.Value) string {
	switch f.Kind() {
	case reflect.Pointer:
		if f.IsNil() {
			return "null"
		}
		return l.value(of, name, f.Elem())
	case reflect.String:
		if name == "ClusterID" && f.Len() > 0 {
			return l.label("cluster", f.String())
		}
		return l.text(f.String())
	case reflect.Array:
		return l.id(of, f.Interface().([16]byte))
	case reflect.Slice:
		if f.Type().Elem().Kind() == reflect.Uint8 {
			return l.text(string(f.Bytes()))
		}
		var values []string
		for i := range f.Len() {
			values = append(values, l.value(of, name, f.Index(i)))
		}
		return "{" + strings.Join(values, ",") + "}"
	case reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		return l.number(of, name, f.Int())
	}
	return fmt.Sprint(f.Interface())
}

// id returns the label of a UUID, which has the name of its topic if the struct has one. An id that ends with zeros is
// a script's.
func (l *labels) id(of reflect.Value, id [16]byte) string {
	if binary.BigEndian.Uint64(id[8:]) == 0 {
		return fmt.Sprintf("%x", id[:8])
	}
	kind := "id"
	if f := of.FieldByName("Topic"); f.IsValid() && !f.IsZero() {
		kind = "id of " + strings.TrimPrefix(reflect.Indirect(f).String(), l.prefix)
	}
	return l.label(shorten(kind), base64.RawURLEncoding.EncodeToString(id[:]))
}

func (l *labels) number(of reflect.Value, name string, n int64) string {
	// The epoch is the script's, or that of a group.
	ownEpoch := strings.HasPrefix(of.Type().Name(), "OffsetFetch") || strings.HasPrefix(of.Type().Name(),
		"ConsumerGroup")
	switch {
	case strings.HasSuffix(name, "ErrorCode") && n != 0 && kerr.TypedErrorForCode(int16(n)).Code == int16(n):
		return kerr.TypedErrorForCode(int16(n)).Message
	case name == "Port" && n > 0:
		return "port"
	case name == "ProducerID" && n >= 0, name == "SessionID" && n != 0:
		return l.label(name, fmt.Sprint(name, n))
	case (strings.HasSuffix(name, "LeaderEpoch") || name == "Epoch") && n >= int64(l.epoch) && !ownEpoch:
		n -= int64(l.epoch)
	case strings.Contains(name, "Time") && time.Since(time.UnixMilli(n)).Abs() < time.Hour:
		return "now"
	}
	return strconv.FormatInt(n, 10)
}

var (
	// memberID matches the id of a member: its client id or instance id, and a UUID.
	memberID = regexp.MustCompile(`(\w*)-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	// topicID matches what may be the id of a topic in a message.
	topicID = regexp.MustCompile(`[\w-]{22,}`)
)

// text returns a string in quotes, with labels.
func (l *labels) text(s string) string {
	s = strings.ReplaceAll(s, l.prefix, "")
	if len(s) < 1000 { // the patterns are slow
		s = memberID.ReplaceAllStringFunc(s, func(id string) string {
			return l.label(memberID.FindStringSubmatch(id)[1], id)
		})
		s = topicID.ReplaceAllStringFunc(s, func(id string) string { return cmp.Or(l.known[id], id) })
	}
	return strconv.Quote(shorten(s))
}

// shorten replaces the end of a long text with its length and checksum.
func shorten(s string) string {
	if len(s) <= 200 {
		return s
	}
	return fmt.Sprintf("%s... %d bytes, crc %08x", s[:60], len(s), crc32.ChecksumIEEE([]byte(s)))
}

// decodeBatches returns the batches in the response to a fetch. One that is cut off, or whose checksum is wrong, has
// the magic -1.
func decodeBatches(b []byte) (batches []kmsg.RecordBatch) {
	for len(b) > 0 {
		var next kmsg.RecordBatch
		if next.ReadFrom(b) != nil || !bytes.HasPrefix(b, encodeBatch(next)) {
			return append(batches, kmsg.RecordBatch{Magic: -1})
		}
		next.CRC = 0 // it depends on the producer's id
		batches, b = append(batches, next), b[len(encodeBatch(next)):]
	}
	return batches
}
