package api

// Listing is temporary.
type Listing struct {
	Search     string `json:"search,omitempty" maxLength:"1024" doc:"Only names that contain this text, in any case."`
	Descending bool   `json:"descending,omitempty"`
	Skip       int    `json:"skip,omitempty" minimum:"0" maximum:"1000000"`
	Limit      int    `json:"limit,omitempty" minimum:"1" maximum:"1000" default:"100"`
}
