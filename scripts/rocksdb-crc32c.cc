// Chooses RocksDB's CRC32C when the program runs, for scripts/rocksdb-compile.
//
// On x86-64, RocksDB chooses when it is compiled. A build for SSE 4.2 would crash on virtual
// machines with the default CPU model of QEMU, so its source is compiled twice, into two namespaces.

#include "util/crc32c.h"

namespace ROCKSDB_NAMESPACE {

namespace crc32c_portable {
uint32_t Extend(uint32_t crc, const char* data, size_t size);
uint32_t Crc32cCombine(uint32_t first, uint32_t second, size_t second_size);
}  // namespace crc32c_portable

namespace crc32c_sse42 {
uint32_t Extend(uint32_t crc, const char* data, size_t size);
}  // namespace crc32c_sse42

namespace crc32c {

static bool HasInstructions() {
  return __builtin_cpu_supports("sse4.2") && __builtin_cpu_supports("pclmul");
}

uint32_t Extend(uint32_t crc, const char* data, size_t size) {
  return HasInstructions() ? crc32c_sse42::Extend(crc, data, size)
                           : crc32c_portable::Extend(crc, data, size);
}

uint32_t Crc32cCombine(uint32_t first, uint32_t second, size_t second_size) {
  return crc32c_portable::Crc32cCombine(first, second, second_size);
}

std::string IsFastCrc32Supported() {
  return HasInstructions() ? "Supported on x86" : "Not supported on x86";
}

}  // namespace crc32c
}  // namespace ROCKSDB_NAMESPACE
