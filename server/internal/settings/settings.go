// Package settings declares the settings of the whole cluster, and finds their values. A value comes from the log if an
// administrator has stored one, and otherwise from the node's flag. docs/internals/cluster-settings.md has the design.
package settings

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/catalog"
)

// Kind is the type of a setting's values. Each value is an int64.
type Kind uint8

// The kinds of values.
const (
	Duration Kind = iota // nanoseconds
	Size                 // bytes
	Count
	Switch // 0 or 1
)

// Loss is what a lower value of a setting can delete.
type Loss uint8

// The things that settings can delete.
const (
	Nothing Loss = iota
	Records
	Offsets
	Backups
	DeletedTopics // that could still be undeleted
)

// Setting declares a setting of the cluster.
type Setting struct {
	Name      string // also that of its flag
	KafkaName string // the broker setting with the same meaning, or ""
	Doc       string // the flag's help, in which backquotes mark the name of the value
	Key       catalog.ConfigKey
	Kind      Kind
	// A Max of 0 means that there is none.
	Default, Min, Max int64
	ZeroIsNever       bool // 0 is allowed in spite of Min, and means that there is no limit
	Deletes           Loss
}

// All lists the settings in the order of their declarations.
var All []*Setting

func declare(s Setting) *Setting {
	All = append(All, &s)
	return &s
}

// Find returns the setting with a name, or nil. It also accepts the flag's dashes in front.
func Find(name string) *Setting {
	return find(func(s *Setting) bool { return s.Name == strings.TrimPrefix(name, "--") })
}

// FindKafka returns the setting with a name of Kafka's, or nil.
func FindKafka(name string) *Setting {
	return find(func(s *Setting) bool { return s.KafkaName == name && name != "" })
}

func find(matches func(*Setting) bool) *Setting {
	if i := slices.IndexFunc(All, matches); i >= 0 {
		return All[i]
	}
	return nil
}

// Meaning returns the setting's description as a sentence.
func (s *Setting) Meaning() string {
	text := strings.ReplaceAll(s.Doc, "`", "")
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

// Check returns an error that says which values are allowed, unless value is one of them.
func (s *Setting) Check(value int64) error {
	switch {
	case value == 0 && s.ZeroIsNever, s.Min <= value && value <= cmp.Or(s.Max, math.MaxInt64):
		return nil
	case s.Max > 0:
		return fmt.Errorf("must be between %s and %s", s.Format(s.Min), s.Format(s.Max))
	case s.ZeroIsNever:
		return fmt.Errorf("must be at least %s, or 0 for never", s.Format(max(s.Min, 1)))
	}
	return fmt.Errorf("must be at least %s", s.Format(s.Min))
}

// Parse parses and checks a value that is written as for the setting's flag.
func (s *Setting) Parse(text string) (value int64, err error) {
	text = strings.TrimSpace(text)
	if s.ZeroIsNever && slices.Contains([]string{"never", "forever", "-1"}, text) {
		return 0, nil
	}
	switch s.Kind {
	case Duration:
		var d time.Duration
		d, err = units.ParseDuration(text)
		if value = int64(d); err == nil && value%millisecond != 0 {
			err = errors.New("must be a whole number of milliseconds")
		}
	case Size:
		value, err = units.ParseSize(text)
	case Count:
		value, err = units.ParseBetween(text, s.Min, cmp.Or(s.Max, math.MaxInt32))
	case Switch:
		on, invalid := strconv.ParseBool(text)
		if invalid != nil {
			return 0, errors.New("must be true or false")
		}
		value = FromBool(on)
	}
	return value, cmp.Or(err, s.Check(value))
}

// FromBool returns the value of a [Switch].
func FromBool(on bool) int64 {
	if on {
		return 1
	}
	return 0
}

// Format is the reverse of [Setting.Parse].
func (s *Setting) Format(value int64) string {
	switch {
	case s.Kind == Switch:
		return strconv.FormatBool(value != 0)
	case value == 0 && s.ZeroIsNever:
		return "never"
	case s.Kind == Duration:
		return units.Duration(time.Duration(value))
	case s.Kind == Size:
		return units.ExactSize(value)
	}
	return strconv.FormatInt(value, 10)
}

// kafkaUnit returns the value that Kafka's setting writes as 1. Kafka's names end with their units.
func (s *Setting) kafkaUnit() int64 {
	if strings.HasSuffix(s.KafkaName, ".minutes") {
		return int64(time.Minute)
	}
	return s.storedUnit()
}

// FromKafka converts a value from Kafka's notation to the one that [Setting.Parse] takes.
func (s *Setting) FromKafka(text string) (string, error) {
	text = strings.TrimSpace(text)
	if s.Kind == Switch {
		return strings.ToLower(text), nil
	}
	n, err := strconv.ParseInt(text, 10, 64)
	switch {
	case err == nil && n == -1 && s.ZeroIsNever:
		return s.Format(0), nil
	case err != nil || n <= 0:
		return "", errors.New("must be a whole number of at least 1")
	}
	return s.Format(min(n, math.MaxInt64/s.kafkaUnit()) * s.kafkaUnit()), nil
}

// ToKafka returns a value in Kafka's notation.
func (s *Setting) ToKafka(value int64) string {
	switch {
	case s.Kind == Switch:
		return s.Format(value)
	case value == 0 && s == OffsetsRetention: // Kafka cannot say "until the memory is short"
		value = int64(catalog.DefaultOffsetsRetention)
	case value == 0:
		return "-1"
	}
	return strconv.FormatInt(value/s.kafkaUnit(), 10)
}

// storedUnit returns the value that the log stores as 1.
func (s *Setting) storedUnit() int64 {
	if s.Kind == Duration {
		return millisecond
	}
	return 1
}

// ToStored returns a value in the unit in which the log stores it.
func (s *Setting) ToStored(value int64) int64 { return value / s.storedUnit() }

// IsLower reports whether a value is a lower limit than another.
func (s *Setting) IsLower(value, other int64) bool {
	return catalog.IsLowerLimit(uint64(value), uint64(other))
}

// Flags holds the values with which a node was started. A setting that is missing has its default.
type Flags map[*Setting]int64

// Values finds the current values of the settings on one node. It is safe for concurrent use, and takes no lock.
type Values struct {
	flags   Flags
	catalog *catalog.Reader
}

// New returns the values on a node with these flags and this catalog.
func New(flags Flags, c *catalog.Reader) Values { return Values{flags, c} }

// IsStored reports whether the log overrides the flags of a setting.
func (v Values) IsStored(s *Setting) bool { return v.catalog.Config().Overrides(s.Key) }

// Flag returns the value that applies if none is stored.
func (v Values) Flag(s *Setting) int64 {
	if value, isSet := v.flags[s]; isSet {
		return value
	}
	return s.Default
}

// Stored returns the stored value, and whether it exists and applies.
func (v Values) Stored(s *Setting) (int64, catalog.ConfigState) {
	value, state := v.catalog.Config().Stored(s.Key)
	return value * s.storedUnit(), state
}

// Get returns the value that applies.
func (v Values) Get(s *Setting) int64 {
	if stored := v.catalog.Config(); stored.Overrides(s.Key) {
		return stored.Value(s.Key, 0) * s.storedUnit()
	}
	return v.Flag(s)
}

// Duration returns the value of a setting of the kind [Duration].
func (v Values) Duration(s *Setting) time.Duration { return time.Duration(v.Get(s)) }

// On returns the value of a [Switch].
func (v Values) On(s *Setting) bool { return v.Get(s) != 0 }

// ValueIn returns the value in a field of the server's options, to which field points. A bool holds the opposite, so
// that its zero value is the default.
func ValueIn(field any) int64 {
	switch p := field.(type) {
	case *time.Duration:
		return int64(*p)
	case *int:
		return int64(*p)
	case *bool:
		return FromBool(!*p)
	}
	return *field.(*int64)
}
