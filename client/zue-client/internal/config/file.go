package config

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// file is one YAML document. Its keys are those of the HTTP API. A section that is nil is absent, and is neither read
// nor pruned.
//
// The tags declare the format for the decoder, the encoder and the JSON Schema: a key is required unless it has
// omitempty or omitzero.
type file struct {
	place
	Scope          scope           `json:"scope,omitzero" doc:"The names, or prefixes followed by *, that the file is responsible for. --prune needs it."`
	Settings       settings        `json:"settings,omitzero" doc:"The cluster's settings, as in zue-client config list."`
	Topics         []topic         `json:"topics,omitzero"`
	Roles          []role          `json:"roles,omitzero"`
	Users          []user          `json:"users,omitzero"`
	Quotas         []quota         `json:"quotas,omitzero"`
	Groups         []group         `json:"groups,omitzero"`
	SchemaSettings *schemaSettings `json:"schema_settings,omitzero" doc:"The settings of the whole schema registry."`
	Subjects       []subject       `json:"subjects,omitzero"`
}

type topic struct {
	place
	Name       string   `json:"name"`
	Partitions int32    `json:"partitions,omitempty" doc:"By default, a new topic has 1, and an existing topic keeps its number."`
	Settings   settings `json:"settings,omitempty" doc:"Kafka's names, such as retention.ms. null is the default."`
}

type role struct {
	place
	Name string `json:"name"`
	ACLs []acl  `json:"acls,omitempty"`
}

type user struct {
	place
	Name         string   `json:"name" doc:"* stands for all users."`
	PasswordFile string   `json:"password_file,omitempty" doc:"The file with the password of a new user, relative to this file."`
	PasswordEnv  string   `json:"password_env,omitempty" doc:"The environment variable with the password of a new user."`
	Roles        []string `json:"roles,omitempty"`
	ACLs         []acl    `json:"acls,omitempty"`
}

type acl struct {
	place
	api.ACL
}

type quota struct {
	place
	api.QuotaEntity
	Name  api.QuotaName `json:"name" enum:"producer_byte_rate,consumer_byte_rate,stored_bytes,partitions"`
	Value value         `json:"value" doc:"A number or a size, such as 10MiB. 0 removes the quota."`
}

type group struct {
	place
	Name     string   `json:"name"`
	Settings settings `json:"settings,omitempty" doc:"Kafka's names, such as share.delivery.count.limit. null is the default."`
}

// schemaSettings leaves out the mode, which is the state of an import or a freeze rather than configuration.
type schemaSettings struct {
	place
	Compatibility string `json:"compatibility,omitempty" enum:"NONE,BACKWARD,BACKWARD_TRANSITIVE,FORWARD,FORWARD_TRANSITIVE,FULL,FULL_TRANSITIVE"`
	Normalize     *bool  `json:"normalize,omitempty"`
}

type subject struct {
	schemaSettings
	Name     string    `json:"name"`
	Versions []version `json:"versions,omitempty" doc:"The oldest first. Those that the subject does not have are registered."`
}

type version struct {
	place
	Type       string                `json:"type,omitempty" enum:"AVRO,PROTOBUF,JSON" doc:"By default, PROTOBUF for a .proto file, and otherwise AVRO."`
	Schema     string                `json:"schema,omitempty"`
	SchemaFile string                `json:"schema_file,omitempty" doc:"Instead of schema: the file with the schema, relative to this file."`
	References []api.SchemaReference `json:"references,omitempty"`
	Metadata   *api.SchemaMetadata   `json:"metadata,omitempty"`
}

// settings are the settings of the cluster, of a topic or of a group, by name.
type settings map[string]value

// value is a scalar as the user has typed it, whether YAML takes it for a number, a boolean or a string.
type value struct {
	place
	text   string
	isNull bool
}

// MarshalJSON implements json.Marshaler.
func (v value) MarshalJSON() ([]byte, error) {
	if v.isNull {
		return []byte("null"), nil
	}
	return json.Marshal(v.text)
}

// placeOf returns the place of the setting that a server's message is about, or else fallback.
func (s settings) placeOf(message string, fallback place) place {
	longest := ""
	for name := range s {
		// The message for an unknown name quotes it, and then suggests others.
		if strings.Contains(message, fmt.Sprintf("%q", name)) {
			return s[name].place
		}
		if len(name) > len(longest) && strings.Contains(message, name) {
			longest, fallback = name, s[name].place
		}
	}
	return fallback
}

// place is a line of a file. It is zero for something that no file mentions, such as a topic to prune.
type place struct {
	path string
	line int
}

func (p *place) setPlace(to place) { *p = to }

// String returns text such as "cluster.yaml:12".
func (p place) String() string { return fmt.Sprintf("%s:%d", p.path, p.line) }

// errorf returns an error that begins with the place.
func (p place) errorf(format string, args ...any) error {
	if p == (place{}) {
		return fmt.Errorf(format, args...)
	}
	return fmt.Errorf("%s: %w", p, fmt.Errorf(format, args...))
}

// resolve returns the path of a file that is named at the place.
func (p place) resolve(name string) string {
	if filepath.IsAbs(name) {
		return name
	}
	return filepath.Join(filepath.Dir(p.path), name)
}
