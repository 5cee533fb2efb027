package storage

import "github.com/zue-log/zue/storage/internal/layout"

// Version is the version of this library.
const Version = "0.9.0"

// FormatVersion is the version of the files that this library writes and reads: see
// FORMAT.md.
const FormatVersion = layout.Version
