package api

// RaiseLevel raises the format level of a cluster. It is for administrators, and safe to repeat.
var RaiseLevel = Op[FormatLevel, None]{
	Name: "cluster.raise-level", HTTP: "POST /v1/cluster/raise-level", OnLeader: true,
	Summary: "Raise the format level, which cannot be undone",
}

// FormatLevel is the argument of [RaiseLevel].
type FormatLevel struct {
	Level uint8 `json:"level" doc:"All members must be running, and know this level."`
}
