//go:build planted

package planted

import "os"

// active is read only once, because some switches are on the path of every record.
var active = os.Getenv("ZUE_PLANTED")

// Bug reports whether to run with this bug, that is, whether the process was started with its name in ZUE_PLANTED.
func Bug(name string) bool { return name == active }
