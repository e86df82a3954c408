// Takes the place of kubectl.exe, and lets kubectl.py run the kubectl of Linux. Wine cannot wait for such a program.
#include <stdio.h>
#include <windows.h>

int main(void) {
    int count;
    WCHAR **arguments = CommandLineToArgvW(GetCommandLineW(), &count);
    FILE *request = fopen("C:/kubectl/request.new", "wb");
    if (!request) return 255;
    for (int index = 1; index < count; index++) fwrite(arguments[index], sizeof(WCHAR), wcslen(arguments[index]) + 1, request);
    fclose(request);
    rename("C:/kubectl/request.new", "C:/kubectl/request");

    // The response has the exit code in its first byte, and then the output.
    FILE *response;
    while (!(response = fopen("C:/kubectl/response", "rb"))) Sleep(10);
    int code = fgetc(response);
    for (int byte; (byte = fgetc(response)) != EOF;) fputc(byte, code ? stderr : stdout);
    fclose(response);
    remove("C:/kubectl/response");
    return code;
}
