package trypact

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
)

// decodeAllFields is decode, but also fails if the type drops a field that is not null.
//
// A field that the type only encodes, as a MarshalJSON with a computed value does, is no error,
// because the same release would otherwise reject its own payloads.
func decodeAllFields(data []byte, into any) error {
	if err := decode(data, into); err != nil {
		return err
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	decoder.UseNumber()
	unknown := decoder.Decode(into)
	if unknown == nil {
		return nil
	}
	var sent, read any
	encoded, err := json.Marshal(into)
	if err != nil || unmarshal(encoded, &read) != nil || unmarshal(data, &sent) != nil {
		return unknown
	}
	if paths := droppedFields("$", sent, read); paths != nil {
		return fmt.Errorf("%s is unknown", slices.Min(paths))
	}
	return nil
}

// droppedFields returns the paths of the fields that sent has, and that read lacks.
func droppedFields(path string, sent, read any) (paths []string) {
	switch sent := sent.(type) {
	case []any:
		items, _ := read.([]any)
		for i := 0; i < min(len(sent), len(items)); i++ {
			paths = append(paths, droppedFields(fmt.Sprintf("%s[%d]", path, i), sent[i], items[i])...)
		}
	case map[string]any:
		fields, isObject := read.(map[string]any)
		if !isObject {
			return nil // the type has its own MarshalJSON
		}
		for name, value := range sent {
			if kept := field(fields, name); kept != nil {
				paths = append(paths, droppedFields(path+"."+name, value, kept)...)
			} else if value != nil {
				paths = append(paths, path+"."+name)
			}
		}
	}
	return paths
}
