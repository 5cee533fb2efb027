package main

/*
#include "internal.h"
*/
import "C"

import "context"

// zueGoVerify implements zue_verify: it checks the whole log, stores the number of damaged ranges, and reports the
// first one as an error.
//
//export zueGoVerify
func zueGoVerify(handle C.zue_log, damaged *C.zue_u64) C.int {
	return withLog(handle, func(l *openLog) C.int {
		report, err := l.Verify(context.Background(), nil)
		*damaged = C.zue_u64(len(report.Damage))
		if err == nil && len(report.Damage) > 0 {
			err = report.Damage[0]
		}
		return fail(err)
	})
}
