package api

// The operations that describe topics need the describe permission, and leave out the settings unless the user may see
// them.
var (
	ListTopics = Op[TopicQuery, TopicList]{
		Name:    "topic.list",
		HTTP:    "GET /v1/topics",
		Summary: "List the topics that the user may describe",
	}
	DescribeTopic = Op[TopicName, TopicDetails]{
		Name:    "topic.describe",
		HTTP:    "GET /v1/topics/{topic}",
		Summary: "Describe a topic",
	}
	LookUpTopics = Op[TopicLookup, FoundTopics]{
		Name:    "topic.lookup",
		HTTP:    "GET /v1/partitions",
		Summary: "Get the partitions of many topics, with the numbers that Zue's protocol uses",
	}
)

// Listing holds the search, order and pagination parameters that the list operations share.
type Listing struct {
	Search     string `json:"search,omitempty" maxLength:"1024" doc:"Only names that contain this text, in any case."`
	Descending bool   `json:"descending,omitempty"`
	Skip       int    `json:"skip,omitempty" minimum:"0" maximum:"1000000"`
	Limit      int    `json:"limit,omitempty" minimum:"1" maximum:"1000" default:"100"`
}

// TopicQuery is the argument of [ListTopics].
type TopicQuery struct {
	Listing
	Sort string `json:"sort,omitempty" enum:"name,partitions,records,bytes,rate,name_length" default:"name" doc:"With search, name_length puts the closest matches first."`

	HideInternal bool `json:"hide_internal,omitempty" doc:"Leave out the internal topics, such as __consumer_offsets."`
}

// TopicName names a topic.
type TopicName struct {
	Topic string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"default"`
}

// TopicUsage holds a topic's size and append rate.
type TopicUsage struct {
	Name             string   `json:"name"`
	Records          uint64   `json:"records" doc:"The number of offsets from the log start offset to the last stable offset, in all partitions. It includes the offsets of compacted and aborted records."`
	Bytes            uint64   `json:"bytes" doc:"The approximate size of these records."`
	RecordsPerSecond *float64 `json:"records_per_second" doc:"The append rate during the last 5 to 10 s. null if 1,000 other topics are busier."`
	BytesPerSecond   *float64 `json:"bytes_per_second"`
	Importing        bool     `json:"importing,omitempty" doc:"The topic is being imported, and refuses appends."`
	Internal         bool     `json:"internal,omitempty" doc:"The server itself writes the topic."`
}

// TopicList is a page of topics.
type TopicList struct {
	Count     int            `json:"count" doc:"Number of all matching topics."`
	Topics    []TopicSummary `json:"topics"`
	MayCreate bool           `json:"may_create" doc:"The user may create topics, at least with certain names."`
}

// TopicSummary describes a topic in a list.
type TopicSummary struct {
	TopicUsage
	Partitions int        `json:"partitions"`
	Retention  *Retention `json:"retention,omitempty" doc:"Missing if the user may not see the topic's settings."`
}

// Retention says which records a topic keeps.
type Retention struct {
	Delete  bool  `json:"delete" doc:"cleanup.policy includes delete."`
	Compact bool  `json:"compact" doc:"cleanup.policy includes compact."`
	Millis  int64 `json:"ms" doc:"retention.ms, or -1 if no age limit applies."`
	Bytes   int64 `json:"bytes" doc:"retention.bytes, or -1 if no size limit applies."`
	Tiered  bool  `json:"tiered,omitempty" doc:"Older records move to the bucket."`
	Direct  bool  `json:"direct,omitempty" doc:"Kafka's producers write the records to the bucket."`
}

// TopicDetails is the result of [DescribeTopic].
type TopicDetails struct {
	TopicUsage
	Partitions  []PartitionDetails `json:"partitions"`
	Settings    []SettingDetails   `json:"settings" doc:"Empty if the user may not see them."`
	Retention   *Retention         `json:"retention,omitempty" doc:"Missing if the user may not see the topic's settings."`
	Permissions TopicPermissions   `json:"permissions"`
	Compacted   bool               `json:"compacted,omitempty" doc:"A record with a null value deletes its key."`
}

// PartitionDetails describes a partition in [TopicDetails].
type PartitionDetails struct {
	Partition        int    `json:"partition"`
	Number           uint32 `json:"number" format:"int64" doc:"Is never used again, so it changes if the topic is deleted and created again."`
	LogStartOffset   uint64 `json:"log_start_offset"`
	EndOffset        uint64 `json:"end_offset" doc:"The offset of the next record, and so the next expected_offset."`
	LastStableOffset uint64 `json:"last_stable_offset" doc:"Reads stop here, at the first record of an open transaction."`
	Bytes            uint64 `json:"bytes"`
	Tiered           uint64 `json:"tiered_bytes,omitempty" doc:"The part of bytes that is in the bucket, and takes no disk space."`
}

// TopicPermissions says what the user may do with a topic.
type TopicPermissions struct {
	Read   bool `json:"read"`
	Write  bool `json:"write"`
	Alter  bool `json:"alter" doc:"The user may add partitions, change settings, or both."`
	Delete bool `json:"delete"`

	AddPartitions bool `json:"add_partitions"`
}

// SettingDetails describes a setting in [TopicDetails].
type SettingDetails struct {
	Name       string `json:"name"`
	Value      string `json:"value"`
	Default    string `json:"default"`
	Overridden bool   `json:"overridden" doc:"The topic overrides the default."`

	Doc            string `json:"doc" doc:"What the setting means."`
	NoEffect       bool   `json:"no_effect,omitempty" doc:"Zue only stores the value."`
	Unit           string `json:"unit,omitempty" enum:"milliseconds,bytes"`
	Values         string `json:"values" doc:"The allowed values, in words."`
	ValueMeaning   string `json:"value_meaning,omitempty" doc:"Only for a special value, such as -1 for no limit."`
	DefaultMeaning string `json:"default_meaning,omitempty"`
	MayChange      bool   `json:"may_change"`
}

// TopicLookup is the argument of [LookUpTopics]. It selects topics by name, or pages through all topics.
type TopicLookup struct {
	Names []string `json:"names,omitempty" maxItems:"10000" maxLength:"1000" doc:"By default, all topics in the order of their names."`
	After string   `json:"after,omitempty" maxLength:"1000" doc:"Instead of names: only topics with a greater name."`
	Usage bool     `json:"usage,omitempty" doc:"Add the settings and imports of the topics, and the offsets and sizes of the partitions."`
}

// FoundTopics is the result of [LookUpTopics].
type FoundTopics struct {
	More   bool    `json:"more" doc:"Further topics did not fit. Ask again with the remaining names, or with the last name as after."`
	Topics []Topic `json:"topics"`
}

// Topic is a topic in [FoundTopics].
type Topic struct {
	Name       string           `json:"name"`
	Partitions []TopicPartition `json:"partitions,omitempty" doc:"Missing if the topic does not exist."`
	Settings   []Setting        `json:"settings,omitempty" doc:"The topic's own settings, and the defaults that have an effect."`
	Source     string           `json:"source,omitempty" doc:"From where the topic is or was imported."`
	Importing  bool             `json:"importing,omitempty"`
}

// Setting is a setting of a topic.
type Setting struct {
	Name       string `json:"name"` // Kafka's name, such as "retention.ms"
	Value      string `json:"value"`
	Overridden bool   `json:"overridden" doc:"The topic overrides the default."`
}

// TopicPartition is a partition of a [Topic]. Its JSON omits zeros, because a topic can have 10,000 partitions.
type TopicPartition struct {
	Number           uint32 `json:"number" format:"int64" doc:"Identifies the partition in Zue's protocol, and is never used again."`
	LogStartOffset   uint64 `json:"log_start_offset,omitempty"`
	LastStableOffset uint64 `json:"last_stable_offset,omitempty"`
	Withheld         uint64 `json:"withheld,omitempty" doc:"The number of offsets from last_stable_offset on, which an open transaction holds back."`
	Bytes            uint64 `json:"bytes,omitempty"`
	TieredBytes      uint64 `json:"tiered_bytes,omitempty" doc:"The part of bytes that is only in the bucket."`
}
