package web

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// People write values as in "7d", "12,345" or "2026-01-05 10:00+01:00". The node that receives an HTTP request converts
// them to the one form that the operations take, as zue-client does before it sends them. So Kafka's protocol, which
// calls the same operations, keeps its own rules, and an older leader understands the result.

// respelledMembers has the members of the operations' arguments whose values have several spellings, by operation.
// A function gets the member as decoded JSON, and leaves values of the wrong type to the schema's validation.
var respelledMembers = map[string]struct {
	name    string
	respell func(member any) (any, error)
}{
	api.AddTopic.Name:     {"settings", respellSettings},
	api.UpdateTopic.Name:  {"settings", respellSettings},
	api.AlterGroup.Name:   {"settings", respellSettings},
	api.ChangeTopics.Name: {"changes", respellChanges},
	api.SetQuotas.Name:    {"quotas", respellQuotas},
	api.ResetGroup.Name:   {"to", respellPosition},
	api.CreateToken.Name:  {"expires", respellExpiry},
}

// respellArgument converts the values in fields, the argument of an operation.
func respellArgument(operation string, fields map[string]json.RawMessage) error {
	member, ok := respelledMembers[operation]
	if !ok || fields[member.name] == nil {
		return nil
	}
	var value any
	decoder := json.NewDecoder(bytes.NewReader(fields[member.name]))
	decoder.UseNumber()
	_ = decoder.Decode(&value) // the body is valid JSON
	value, err := member.respell(value)
	fields[member.name], _ = json.Marshal(value)
	return err
}

func parseSetting(name, text string) (string, error) {
	value, err := units.ParseSetting(name, text)
	if err != nil {
		return "", errcode.New(errcode.InvalidSetting, "%.100s=%.100s: %w", name, text, err)
	}
	return value, nil
}

func respellSettings(member any) (_ any, err error) {
	settings, _ := member.(map[string]any)
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		if text, ok := settings[name].(string); ok && err == nil {
			settings[name], err = parseSetting(name, text)
		}
	}
	return member, err
}

// objectsIn returns the elements of a JSON array that are objects.
func objectsIn(array any) (objects []map[string]any) {
	elements, _ := array.([]any)
	for _, element := range elements {
		if object, ok := element.(map[string]any); ok {
			objects = append(objects, object)
		}
	}
	return objects
}

func respellChanges(member any) (_ any, err error) {
	for _, change := range objectsIn(member) {
		for _, setting := range objectsIn(change["settings"]) {
			name, _ := setting["name"].(string)
			if text, _ := setting["value"].(string); text != "" && err == nil { // "" restores the default
				setting["value"], err = parseSetting(name, text)
			}
		}
	}
	return member, err
}

func respellQuotas(member any) (any, error) {
	for _, quota := range objectsIn(member) {
		name, _ := quota["name"].(string)
		if text, ok := quota["value"].(string); ok {
			value, err := parseSetting(name, text)
			if err != nil {
				return member, err
			}
			quota["value"], _ = units.ParseInteger[int64](value) // it fails only for a name that is refused later
		}
	}
	return member, nil
}

func respellPosition(member any) (any, error) {
	text, _ := member.(string)
	if slices.Contains([]string{"", api.Earliest, api.Latest, "start", "end"}, text) {
		return member, nil
	}
	if offset, err := units.ParseInteger[uint64](text); err == nil {
		return fmt.Sprint(offset), nil
	}
	at, err := units.ParseTime(text, nil)
	if err != nil {
		return member, errcode.New(errcode.Contradiction,
			"to %.100q: is not earliest, latest or an offset, and %w", text, err)
	}
	return at.Format(time.RFC3339Nano), nil
}

func respellExpiry(member any) (any, error) {
	text, ok := member.(string)
	if !ok {
		return member, nil
	}
	at, err := units.ParseInstant(text, nil)
	if err != nil {
		return member, errcode.New(errcode.InvalidRequest, "expires %.100q: %w", text, err)
	}
	return at, nil
}

// respellInteger converts the text of a URL parameter, if schema says that it is an integer.
func respellInteger(schema *huma.Schema, text string) string {
	if schema.Type != huma.TypeInteger {
		return text
	}
	if n, err := units.ParseInteger[int64](text); err == nil {
		return fmt.Sprint(n)
	}
	return text
}

// respellQuery converts the integers and times in the query of a request that the huma framework will parse.
func respellQuery(r *http.Request, parameters []*huma.Param) error {
	if r.URL.RawQuery == "" {
		return nil
	}
	query := r.URL.Query()
	for _, p := range parameters {
		text := query.Get(p.Name)
		if p.In != "query" || text == "" {
			continue
		}
		query.Set(p.Name, respellInteger(p.Schema, text))
		if p.Schema.Format != "date-time" {
			continue
		}
		at, err := units.ParseTime(text, nil)
		if err != nil {
			return errcode.New(errcode.InvalidRequest, "query.%s %.100q: %w; in a URL, write + as %%2B", p.Name, text, err)
		}
		query.Set(p.Name, at.Format(time.RFC3339Nano))
	}
	r.URL.RawQuery = query.Encode()
	return nil
}

// parseWait parses the parameter "wait": a duration, a number of seconds, or "" for 0. The result is capped at one
// minute.
func parseWait(text string) (time.Duration, error) {
	if text == "" {
		return 0, nil
	}
	withUnit := text
	if !strings.ContainsFunc(text, unicode.IsLetter) {
		withUnit += "s"
	}
	d, err := units.ParseDuration(withUnit)
	if err != nil {
		return 0, errcode.New(errcode.Contradiction, "wait %.100q: %w", text, err)
	}
	return min(d, time.Minute), nil
}

// typedValue is the query of GET /v1/value.
type typedValue struct {
	Name string `query:"name" required:"true" maxLength:"100" example:"retention.ms" doc:"The name of a topic's setting, a group's setting or a quota."`
	Text string `query:"text" required:"true" maxLength:"1000" example:"2 weeks"`
}

// understoodValue is the response body of GET /v1/value.
type understoodValue struct {
	Value string `json:"value" doc:"In milliseconds or bytes, if it has a unit. Only a change checks its range."`
	Text  string `json:"text" doc:"As zue-client prints it, such as 14d."`
}

// understandValue handles GET /v1/value, from which the console's forms get their previews.
func understandValue(_ *session, in *typedValue) (understoodValue, error) {
	value, err := parseSetting(in.Name, in.Text)
	return understoodValue{value, units.Setting(in.Name, value)}, err
}
