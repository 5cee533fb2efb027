package main

/*
#cgo nocallback zue_internal_set_error
#cgo noescape zue_internal_set_error
#include <string.h>
#include "internal.h"
*/
import "C"

import (
	"context"
	"errors"
	"io/fs"
	"syscall"
	"unsafe"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// codes maps Go errors to the C API's error codes. The first match wins, so ErrFailed takes precedence over the error
// that it wraps. codeOf checks for a full disk before it consults this table.
var codes = []struct {
	err  error
	code C.int
}{
	{storage.ErrFailed, C.ZUE_EFAILED},
	{storage.ErrCorrupt, C.ZUE_ECORRUPT},
	{storage.ErrFault, C.ZUE_EFAULT},
	{storage.ErrClosed, C.ZUE_ECLOSED},
	{context.Canceled, C.ZUE_ECLOSED},
	{context.DeadlineExceeded, C.ZUE_ETIMEDOUT},
	{storage.ErrOutOfRange, C.ZUE_EOFFSET},
	{storage.ErrTruncated, C.ZUE_EOFFSET},
	{storage.ErrNoRecord, C.ZUE_EREMOVED},
	{storage.ErrTooLarge, C.ZUE_ETOOLARGE},
	{batch.ErrTooLarge, C.ZUE_ETOOLARGE},
	{storage.ErrReadOnly, C.ZUE_EREADONLY},
	{storage.ErrVersion, C.ZUE_EVERSION},
	{storage.ErrShared, C.ZUE_ESHARED},
	{storage.ErrTopics, C.ZUE_ETOPICS},
	{vfs.ErrLocked, C.ZUE_ELOCKED},
}

// openCodes maps operating system errors to the specific C error codes that zue_open returns for them. All other
// functions of the C API report these errors as ZUE_EIO.
var openCodes = []struct {
	err  error
	code C.int
}{
	{syscall.ENOMEM, C.ZUE_ENOMEM},
	{fs.ErrNotExist, C.ZUE_ENOENT},
	{fs.ErrPermission, C.ZUE_EACCES},
}

// fail stores the text of err for zue_last_error and returns its code, or ZUE_OK if err is nil.
func fail(err error) C.int {
	if err == nil {
		return C.ZUE_OK
	}
	return failText(codeOf(err), err.Error())
}

// deliver returns the result of a call to C: it stores offset in *out and returns ZUE_OK, or returns the code for err.
func deliver(out *C.zue_u64, offset uint64, err error) C.int {
	if err == nil {
		*out = C.zue_u64(offset)
	}
	return fail(err)
}

// failOpen returns the C error code for a failure of zue_open, and stores its text for zue_last_error. Where possible,
// it replaces the generic ZUE_EIO with a specific code, such as ZUE_ENOENT.
func failOpen(err error) C.int {
	code := codeOf(err)
	for i := range openCodes {
		if code == C.ZUE_EIO && errors.Is(err, openCodes[i].err) {
			code = openCodes[i].code
		}
	}
	return failText(code, err.Error())
}

// codeOf returns the C API's error code for err. The default is ZUE_EIO.
func codeOf(err error) C.int {
	if storage.IsFull(err) {
		return C.ZUE_EFULL
	}
	for i := range codes {
		if errors.Is(err, codes[i].err) {
			return codes[i].code
		}
	}
	return C.ZUE_EIO
}

// failText stores text for zue_last_error and returns code.
func failText(code C.int, text string) C.int {
	C.zue_internal_set_error((*C.char)(unsafe.Pointer(unsafe.StringData(text))), C.size_t(len(text)))
	return code
}

// failCode stores the standard description of code for zue_last_error, and returns code.
func failCode(code C.int) C.int {
	text := C.zue_strerror(code)
	C.zue_internal_set_error(text, C.strlen(text))
	return code
}
