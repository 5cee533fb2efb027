package api

// The operations of the schema registry. Each node also serves the registry through Confluent's REST API.
var (
	GetSchema = Op[SchemaID, Schema]{
		Name:    "schema.get",
		HTTP:    "GET /v1/schemas/{id}",
		Summary: "Get the schema with an id",
	}
	GetSchemaVersion = Op[VersionQuery, Schema]{
		Name:    "schema.version",
		HTTP:    "GET /v1/subjects/{subject}/schema",
		Summary: "Get a version of a subject",
	}
	RegisterSchema = Op[Registration, Registered]{
		Name:     "schema.register",
		HTTP:     "POST /v1/subjects/{subject}/versions",
		Summary:  "Add a schema to a subject, or check whether it is compatible",
		OnLeader: true,
	}
	ListSubjects = Op[SubjectQuery, SubjectList]{
		Name:    "subject.list",
		HTTP:    "GET /v1/subjects",
		Summary: "List the subjects of the schema registry",
	}
	DescribeSubject = Op[SubjectName, Subject]{
		Name:    "subject.describe",
		HTTP:    "GET /v1/subjects/{subject}",
		Summary: "List the versions of a subject, and the topics that use it",
	}
	DeleteSubject = Op[SubjectDeletion, DeletedVersions]{
		Name:     "subject.delete",
		HTTP:     "DELETE /v1/subjects/{subject}",
		Summary:  "Delete one version of a subject, or all versions",
		OnLeader: true,
	}
	GetSchemaSettings = Op[SchemaScope, ScopeSettings]{
		Name:    "schema.settings",
		HTTP:    "GET /v1/schema-settings",
		Summary: "Get the compatibility level and the mode of a subject or of the registry",
	}
	AlterSchemaSettings = Op[SchemaSettingsChange, ScopeSettings]{
		Name:     "schema.alter",
		HTTP:     "PATCH /v1/schema-settings",
		Summary:  "Change the compatibility level or the mode of a subject or of the registry",
		OnLeader: true,
	}
)

// The schema languages, with Confluent's names.
const (
	Avro       = "AVRO"
	Protobuf   = "PROTOBUF"
	JSONSchema = "JSON"
)

// The modes of a subject or of the registry, with Confluent's names.
const (
	ModeReadWrite = "READWRITE"
	ModeReadOnly  = "READONLY"
	// ModeReadOnlyOverride, as the registry's mode, also applies to the subjects that have a mode of their own.
	ModeReadOnlyOverride = "READONLY_OVERRIDE"
	// ModeImport accepts only registrations that bring their own id, and does not check their compatibility.
	ModeImport = "IMPORT"
)

// LatestVersion stands for the highest version of a subject that is not deleted.
const LatestVersion = -1

// SchemaDefinition is everything that an id stands for.
type SchemaDefinition struct {
	Type       string            `json:"type,omitempty" enum:"AVRO,PROTOBUF,JSON" doc:"By default, AVRO."`
	Text       string            `json:"schema" example:"\"string\""`
	References []SchemaReference `json:"references,omitempty" maxItems:"200"`
	Metadata   *SchemaMetadata   `json:"metadata,omitempty" doc:"By default, a new version has that of the previous one."`
}

// SchemaReference says where to find a schema that another schema imports.
type SchemaReference struct {
	Name    string `json:"name" doc:"The full name of an Avro type, the path of a .proto file, or the URL in a $ref."`
	Subject string `json:"subject"`
	Version int32  `json:"version" doc:"-1 is replaced with the latest version."`
}

// SchemaMetadata holds the annotations that Confluent's clients can attach to a schema. Zue only stores them.
type SchemaMetadata struct {
	Tags       map[string][]string `json:"tags,omitempty"`
	Properties map[string]string   `json:"properties,omitempty"`
	Sensitive  []string            `json:"sensitive,omitempty"`
}

// Schema is a registered schema, as a version of one of its subjects.
type Schema struct {
	ID      int32  `json:"id"`
	Subject string `json:"subject"`
	Version int32  `json:"version"`
	Deleted bool   `json:"deleted,omitempty" doc:"The version is soft-deleted."`
	SchemaDefinition
	Imports []SchemaImport `json:"imports,omitempty" doc:"On request, all direct and indirect references, each after its own."`
}

// SchemaImport is the text of a [SchemaReference].
type SchemaImport struct {
	Name string `json:"name"`
	Text string `json:"schema"`
}

// SchemaID is the argument of [GetSchema].
type SchemaID struct {
	ID      int32  `json:"id" example:"1"`
	Subject string `json:"subject,omitempty" doc:"The subject to name in the result, if it is one of those that have the schema."`
	Imports bool   `json:"imports,omitempty" doc:"Also return the texts of the references."`
}

// VersionQuery is the argument of [GetSchemaVersion].
type VersionQuery struct {
	Subject string `json:"subject" alias:"name" example:"orders-value"`
	Version int32  `json:"version,omitempty" minimum:"-1" doc:"By default, the latest."`
	Deleted bool   `json:"deleted,omitempty" doc:"Also find a soft-deleted version."`
	Imports bool   `json:"imports,omitempty" doc:"Also return the texts of the references."`
}

// Registration is the argument of [RegisterSchema]. If the subject already has the schema, nothing changes.
type Registration struct {
	Subject string `json:"subject" alias:"name" example:"orders-value"`
	SchemaDefinition
	Normalize bool  `json:"normalize,omitempty" doc:"Ignore differences such as the order of properties."`
	ID        int32 `json:"id,omitempty" minimum:"0" doc:"In the mode IMPORT, the id from the other registry."`
	Version   int32 `json:"version,omitempty" minimum:"0" doc:"Unless the mode is IMPORT, it must be the next version."`
	Deleted   bool  `json:"deleted,omitempty" doc:"In the mode IMPORT, add the version as soft-deleted."`
	DryRun    bool  `json:"dry_run,omitempty" doc:"Only list the incompatibilities. The read permission is enough for that."`
}

// Registered is the result of [RegisterSchema]. After a dry run, Schema is nil unless the subject has it already.
type Registered struct {
	Schema            *Schema           `json:"registered,omitempty"`
	Created           bool              `json:"created" doc:"False if the subject already had the schema."`
	Incompatibilities []Incompatibility `json:"incompatibilities,omitempty"`
}

// Incompatibility is a reason why a new schema breaks its subject's compatibility level.
type Incompatibility struct {
	Version int32  `json:"version" doc:"The version with which the new schema was compared."`
	Type    string `json:"type" doc:"The rule, such as READER_FIELD_MISSING_DEFAULT_VALUE."`
	Path    string `json:"path" doc:"The field."`
	Message string `json:"message" doc:"A whole sentence, with the version, the field and the reason."`
}

// SubjectQuery is the argument of [ListSubjects].
type SubjectQuery struct {
	Search  string `json:"search,omitempty" doc:"A part of the name."`
	After   string `json:"after,omitempty" doc:"The page begins after this name."`
	Limit   int    `json:"limit,omitempty" minimum:"1" maximum:"1000" doc:"By default, 1000."`
	Deleted bool   `json:"deleted,omitempty" doc:"Also list the subjects whose versions are all soft-deleted."`
}

// SubjectList is a page of subjects, sorted by name.
type SubjectList struct {
	Subjects []SubjectSummary `json:"subjects"`
	Next     string           `json:"next,omitempty" doc:"If there are more subjects, the value of after for the next page."`
}

// SubjectSummary describes a subject by its latest version, or by its last one if all are soft-deleted.
type SubjectSummary struct {
	Name          string         `json:"name"`
	Latest        SubjectVersion `json:"latest"`
	Compatibility string         `json:"compatibility"`
}

// SubjectName names a subject.
type SubjectName struct {
	Subject string `json:"subject" alias:"name" example:"orders-value"`
}

// Subject is the result of [DescribeSubject]. It names only the subjects and topics that the client may describe.
type Subject struct {
	Name         string           `json:"name"`
	Versions     []SubjectVersion `json:"versions" doc:"In ascending order, including the soft-deleted ones."`
	Settings     SchemaSettings   `json:"settings" doc:"The settings in effect."`
	ReferencedBy []string         `json:"referenced_by,omitempty" doc:"The subjects that refer to this one, directly or indirectly."`
	Topics       []string         `json:"topics,omitempty" doc:"The topics after which this subject and those in referenced_by are named."`
}

// SubjectVersion is a version of a subject.
type SubjectVersion struct {
	Version int32  `json:"version"`
	ID      int32  `json:"id"`
	Type    string `json:"type"`
	Deleted bool   `json:"deleted,omitempty" doc:"The version is soft-deleted."`
}

// SubjectDeletion is the argument of [DeleteSubject].
type SubjectDeletion struct {
	Subject   string `json:"subject" alias:"name" example:"orders-value"`
	Version   *int32 `json:"version,omitempty" minimum:"-1" doc:"-1 is the latest version. By default, all versions."`
	Permanent bool   `json:"permanent,omitempty" doc:"Erase versions that are already soft-deleted. Their records can then no longer be decoded."`
}

// Repeatable implements [Repeater]. A second attempt could delete another version than the first.
func (d SubjectDeletion) Repeatable() bool { return false }

// DeletedVersions is the result of [DeleteSubject].
type DeletedVersions struct {
	Versions []int32 `json:"versions"`
}

// SchemaScope selects a subject, or the registry as a whole.
type SchemaScope struct {
	Subject string `json:"subject,omitempty" doc:"By default, the registry."`
}

// SchemaSettings are the settings of a subject or of the registry. Those that are not set have the zero value.
type SchemaSettings struct {
	Compatibility string `json:"compatibility,omitempty" enum:"NONE,BACKWARD,BACKWARD_TRANSITIVE,FORWARD,FORWARD_TRANSITIVE,FULL,FULL_TRANSITIVE"`
	Normalize     *bool  `json:"normalize,omitempty"`
	Mode          string `json:"mode,omitempty" enum:"READWRITE,READONLY,READONLY_OVERRIDE,IMPORT"`
}

// ScopeSettings is the result of [GetSchemaSettings] and [AlterSchemaSettings].
type ScopeSettings struct {
	Own       SchemaSettings `json:"own"`
	Effective SchemaSettings `json:"effective" doc:"Completed with the registry's settings and the defaults."`
}

// SchemaSettingsChange is the argument of [AlterSchemaSettings].
type SchemaSettingsChange struct {
	Subject string `json:"subject,omitempty" minLength:"1" doc:"By default, the registry."`
	SchemaSettings
	Unset []string `json:"unset,omitempty" maxItems:"3" enum:"compatibility,normalize,mode"`
	Force bool     `json:"force,omitempty" doc:"Allow the mode IMPORT although there are schemas."`
	MaxID int32    `json:"max_id,omitempty" minimum:"0" doc:"For the registry: give out only higher ids, because another registry has used those up to this one."`
}
